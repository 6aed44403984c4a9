"""Draws the learning curves of several runs as an SVG or PDF figure for a paper; different seeds form a band.

The figure is as wide as a column of text, with fonts and lines for print.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from io import BytesIO
from math import ceil
from pathlib import Path
from typing import Any

from markupsafe import Markup

from quorate.core.errors import QuorateError, RecipeError, suggestion
from quorate.core.warning_kinds import Expense, issue_warning
from quorate.runs.report.figures import COLOURS, COSTS, metric_curve
from quorate.runs.report.lines import LABELS, band, spread_labels
from quorate.runs.report.run_record import RunRecord, load, name_methods

SIZE = (3.4, 2.2)  # inches: a column of most conferences
_POINTS = 7  # of the font
_FORMATS = (".svg", ".pdf")
_LETTERS = 16  # of a name at the end of its line; longer ones need a legend
_DASHES = ("solid", "dashed", "dotted", "dashdot")  # for lines that share a colour
_NUMBER = re.compile(r"(\d+(?:\.\d+)?(?:e[-+]?\d+)?)")
AXES = {cost.title.split()[0]: cost for cost in COSTS}
"""What a metric can be drawn against: "steps", "clock" or "bytes"."""


def require_format(path: Path) -> None:
    """Reject a path that ends neither in .svg nor in .pdf.

    Raises:
        RecipeError: with the supported formats.
    """
    if path.suffix not in _FORMATS:
        raise RecipeError(f"a figure can't be written to `{path}`", f"`{path.with_suffix('.pdf')}`, or .svg")


def write(folders: Sequence[Path], to: Path, measure: str | None = None, against: str = "steps") -> Path:
    """Write a figure of the runs' learning curves, and return its path; the file extension selects the format.

    Args:
        folders: the run folders.
        measure: a column of `metrics.jsonl`; None: the accuracy or, if there is none, the loss on the test data.
        against: a key of `AXES`.

    Raises:
        QuorateError: if a folder is not a run folder, no run has the metric, or the file can't be written.
    """
    require_format(to)
    if against not in AXES:
        raise RecipeError(f"`{against}` is not a known axis", suggestion(against, AXES))
    records = [load(folder) for folder in folders]
    if all(record.is_regression for record in records):
        raise RecipeError(
            "a regression has no learning curve", "save the figures of its report.html with `Save as SVG`"
        )
    known = list(dict.fromkeys(key for record in records for point in record.metrics for key in point))
    measure = measure or ("accuracy" if "accuracy" in known else "test_loss")
    if measure not in known:
        raise RecipeError(f"no run has a metric `{measure}`", suggestion(measure, known) if known else None)
    try:
        to.parent.mkdir(parents=True, exist_ok=True)
        beside = to.with_name(f".{to.name}.{os.getpid()}.part")
        beside.write_bytes(_render_figure(group_by_method(records), measure, against, to.suffix))
        beside.replace(to)
    except OSError as error:
        raise QuorateError(f"the figure can't be written to `{to}`: {error.strerror}") from error
    return to


def group_by_method(records: Sequence[RunRecord]) -> dict[str, list[RunRecord]]:
    """Group runs by method name; runs whose recipes differ only in their seeds belong to the same method."""
    groups = dict[str, list[RunRecord]]()
    for name, record in zip(name_methods(records), records, strict=True):
        groups.setdefault(name, []).append(record)
    ordered = sorted(groups, key=_natural_sort_key)
    return {_mark_unfinished(name, groups[name]): groups[name] for name in ordered}


def _natural_sort_key(name: str) -> list[str | float]:
    """Return a key by which "tau=4" comes before "tau=16"; folders that are named by hashes have no useful order."""
    return [float(part) if place % 2 else part for place, part in enumerate(_NUMBER.split(name))]


def _mark_unfinished(name: str, runs: Sequence[RunRecord]) -> str:
    """Return a method's name with the number of its unfinished runs, since its line ends with the shortest run."""
    count = sum(not run.finished for run in runs)
    return f"{name} ({count} of {len(runs)} unfinished)" if count else name


def _render_figure(methods: Mapping[str, Sequence[RunRecord]], measure: str, against: str, kind: str) -> bytes:
    """Draw the learning curves with matplotlib, and return the bytes of the SVG or PDF file."""
    import matplotlib as mpl
    from matplotlib.figure import Figure

    cost, title = AXES[against], measure.replace("test_", "test ").replace("_", " ")
    unit = cost.unit(max(point[cost.key] for runs in methods.values() for run in runs for point in run.metrics))
    style: Any = {"font.size": _POINTS, "axes.linewidth": 0.6, "svg.fonttype": "none", "pdf.fonttype": 42}
    with mpl.rc_context(style | {"svg.hashsalt": "quorate", "text.parse_math": False}):
        figure = Figure(figsize=SIZE, layout="constrained")
        axes, ends = figure.add_subplot(), []
        for i, (name, runs) in enumerate(methods.items()):
            found = [each for each in (metric_curve(run, measure, cost.key) for run in runs) if len(each[0])]
            if not found:
                left_out = f"the figure has no line for `{name}`, whose runs have no value of `{measure}`"
                issue_warning(Expense(left_out), stacklevel=2)
                continue
            line, colour = band(found), COLOURS[i % len(COLOURS)]
            dash = _DASHES[i // len(COLOURS) % len(_DASHES)]
            axes.plot(line.x / unit.worth, line.mean, color=colour, linewidth=1.2, linestyle=dash, label=name)
            if line.curves > 1:
                axes.fill_between(line.x / unit.worth, line.low, line.high, color=colour, alpha=0.2, linewidth=0)
            ends.append((float(line.mean[-1]), name, colour))
        axes.spines[["top", "right"]].set_visible(False)
        axes.set_xlabel(f"{cost.title} ({unit.sign})" if unit.sign else cost.title)
        axes.set_ylabel(title)
        axes.set_xlim(left=0)
        _label_lines(axes, ends)
        file, about = BytesIO(), _accessible_description(methods, measure, title, cost.title)
        told = (
            {"Title": about[0], "Date": None}
            if kind == ".svg"
            else {"Title": about[0], "Subject": about[1], "CreationDate": None}
        )
        figure.savefig(file, format=kind[1:], metadata=told)
    return _with_description(file.getvalue(), about[1]) if kind == ".svg" else file.getvalue()


def _label_lines(axes: Any, ends: Sequence[tuple[float, str, str]]) -> None:
    """Name the lines where they end, or in a legend if names are many or long; a single one needs no name."""
    if len(ends) < 2:
        return
    if len(ends) > LABELS or any(len(name) > _LETTERS for _, name, _ in ends):
        figure, columns = axes.figure, 1 if any(len(name) > 2 * _LETTERS for _, name, _ in ends) else 2
        figure.set_figheight(SIZE[1] + ceil(len(ends) / columns) * 1.5 * (_POINTS - 1) / 72)
        figure.legend(loc="outside lower center", ncols=columns, frameon=False, fontsize=_POINTS - 1)
        return
    low, high = axes.get_ylim()
    points = SIZE[1] * 72 * 0.8 / (high - low)  # of the height that the axis has, about
    ordered = sorted(ends)
    places = spread_labels([(end - low) * points for end, _, _ in ordered], _POINTS + 1)
    for (end, name, colour), place in zip(ordered, places, strict=True):
        shift = place - (end - low) * points
        axes.annotate(
            name, (1, end), xycoords=("axes fraction", "data"), xytext=(3, shift), textcoords="offset points",
            color=colour, va="center", annotation_clip=False,
        )  # fmt: skip


def _accessible_description(
    methods: Mapping[str, Sequence[RunRecord]], measure: str, title: str, cost: str
) -> tuple[str, str]:
    """Return a title and a description for readers who can't see the figure."""
    told = []
    for name, runs in methods.items():
        curves = [metric_curve(run, measure, "step")[1] for run in runs if run.finished]
        known = [float(each[-1]) for each in curves if len(each)]
        if known:
            told.append(f"{name}: {sum(known) / len(known):.4g} at the end, mean of {len(known)}")
    return f"{title} by {cost}", f"A line for each method; areas are the range of several seeds. {'; '.join(told)}."


def _with_description(svg: bytes, text: str) -> bytes:
    """Return an SVG with a description, which matplotlib writes into its metadata only."""
    return svg.replace(b"</title>", Markup("</title><desc>{}</desc>").format(text).encode(), 1)
