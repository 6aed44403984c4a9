"""The page of an experiment: the result in a sentence, intervals, differences and learning curves."""

from __future__ import annotations

import html
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from markupsafe import Markup

from quorate.core import units
from quorate.runs.report.figures import COLOURS, Picture, frame
from quorate.runs.report.figures import curves as learning_curves
from quorate.runs.report.markup import Styled, macros
from quorate.runs.report.page import render_page, written
from quorate.runs.report.run_record import load
from quorate.runs.report.table import Cell
from quorate.studies.experiments.experiment import Experiment, Row
from quorate.studies.experiments.statistics import Interval
from quorate.studies.experiments.tables import PERCENT, cells, headline, notes

_CURVES = len(COLOURS)  # variants with a learning curve, at most
_LOG = 10.0  # between the largest and the smallest value of a logarithmic axis


def write(found: Experiment, title: str, to: Path) -> Path:
    """Write the page, and return its path.

    Raises:
        QuorateError: if it can't be written.
    """
    seeds = max(len(row.outcomes) for row in found.rows)
    trained = f"Each was trained {seeds} times, with other random seeds." if seeds > 1 else "Each was trained once."
    heads, rows = cells(found)
    content: list[Picture | Markup] = [each for each in (intervals(found), *by_value(found)) if each.figure is not None]
    content.append(macros().table_section("Results", heads, _mark(rows), [_READING, *notes(found)], "plain"))
    if found.differences:
        heads, marked = ["", "mean", PERCENT, ""], _mark(_differences(found))
        content.append(macros().table_section("Differences", heads, marked, [_OF_DIFFERENCES], "plain"))
    drawn = curves(found)
    content += [drawn] if drawn.figure is not None else []
    return written(render_page(title, lead=f"{headline(found)} {trained}", content=content), to)


def sketch(found: Experiment) -> str:
    """Return headline and results as HTML, for a notebook."""
    heads, rows = cells(found)
    return str(Markup("<p>{}</p>").format(headline(found)) + macros().table(heads, _mark(rows), "plain"))


_READING = (
    f"The {PERCENT} shows where the mean would lie after very many runs with other random seeds. It is by Student's t,"
    " and holds the true mean in more than nine of ten cases, also if results are skewed. Each seed also divides the"
    " data in another way, unless the recipe sets a seed in [partition]. Clock and sent: the mean time of a run on its"
    " simulated machines, and the bytes that all workers sent."
)
_OF_DIFFERENCES = (
    "If an interval holds 0, luck alone can explain the difference. Variants with the same seeds are compared seed by"
    " seed. All pairs are tested together, by Holm's method: the more pairs, the wider the intervals, so that a false"
    " difference is as rare as in a single comparison."
)


def _escape(text: str) -> str:
    """Escape a label for Plotly, which interprets some tags."""
    return html.escape(text, quote=False)


def _mark(rows: Iterable[Sequence[Cell]]) -> list[list[str | Styled]]:
    return [[Styled(cell.text, "best") if cell.best else cell.text for cell in row] for row in rows]


def _differences(found: Experiment) -> Iterator[list[Cell]]:
    for each in found.differences:
        own, text = each.interval, "shown" if each.shown else "not shown"
        pair = f"{each.one} \N{MINUS SIGN} {each.other}"
        mean, low, high = (found.measure.signed(value) for value in (own.mean, own.low, own.high))
        yield [Cell(pair), Cell(mean), Cell(f"{low} to {high}"), Cell(text, each.shown)]


def intervals(found: Experiment) -> Picture:
    """Draw the mean of each variant with its interval, and each run as a point."""
    title = f"{found.measure.title[:1].upper()}{found.measure.title[1:]}"
    rows = [row for row in reversed(found.ranking) if row.name in found.intervals]
    if not rows:
        return Picture(title, None, "No variant has results of all its runs.")
    unit = _unit(found)
    figure, names = frame(height=100 + 40 * len(rows)), [_escape(row.name) for row in rows]
    runs = [(name, value) for name, row in zip(names, rows, strict=True) for value in found.values[row.name].values()]
    figure.add_scatter(
        x=[value / unit.worth for _, value in runs], y=[name for name, _ in runs], mode="markers", name="runs",
        marker={"color": COLOURS[1], "size": 7, "opacity": 0.5}, hovertemplate="%{y}<br>%{x:.5g}<extra></extra>",
    )  # fmt: skip
    own = [found.intervals[row.name] for row in rows]
    figure.add_scatter(
        x=[each.mean / unit.worth for each in own], y=names, mode="markers", name=f"mean, {PERCENT}",
        marker={"color": COLOURS[0], "size": 11}, error_x=_bars(own, unit.worth) | {"thickness": 2.5},
        hovertemplate="%{y}<br>mean %{x:.5g}<extra></extra>",
    )  # fmt: skip
    figure.update_xaxes(title_text=found.measure.title + (f" ({unit.sign})" if unit.sign else ""))
    figure.update_yaxes(automargin=True)
    side = "right" if found.measure.rises else "left"
    reading = f"Further to the {side} is better. Each small point is a run."
    return Picture(title, figure, reading, wide=False)


def _unit(found: Experiment) -> units.Unit:
    largest = max(each.mean for each in found.intervals.values())
    if found.measure.target is not None or found.measure.name == "clock_seconds":
        return units.unit_of_seconds(largest)
    return units.unit_of_bytes(largest) if found.measure.name == "bytes" else units.Unit("", 1.0)


def _bars(own: Sequence[Interval], worth: float) -> dict[str, Any]:
    """Return error bars; none where an interval is infinite."""
    halves = [(each.high - each.mean) / worth for each in own]
    return {"type": "data", "array": [half if half < float("inf") else 0.0 for half in halves]}


def by_value(found: Experiment) -> Iterator[Picture]:
    """Draw the measure by each setting that has several numbers, a line for each combination of the others."""
    settings = [row.variant.settings for row in found.rows if row.name in found.intervals]
    for key in settings[0] if settings else ():
        values = sorted({each[key] for each in settings if _is_number(each.get(key))})
        if len(values) < 2 or len(values) < len({str(each.get(key)) for each in settings}):
            continue
        figure, unit = frame(height=380), _unit(found)
        for number, (name, rows) in enumerate(_lines(found, key).items()):
            rows.sort(key=lambda row: row.variant.settings[key])
            own = [found.intervals[row.name] for row in rows]
            figure.add_scatter(
                x=[row.variant.settings[key] for row in rows], y=[each.mean / unit.worth for each in own],
                error_y=_bars(own, unit.worth), mode="lines+markers", name=_escape(name) or found.measure.title,
                line_color=COLOURS[number % len(COLOURS)], hovertemplate="%{x}: %{y:.5g}",
            )  # fmt: skip
        is_wide = values[0] > 0 and values[-1] / values[0] >= _LOG
        figure.update_xaxes(title_text=key, type="log" if is_wide else "linear", tickvals=values)
        figure.update_yaxes(title_text=found.measure.title + (f" ({unit.sign})" if unit.sign else ""))
        yield Picture(f"By {key}", figure, f"Means over the seeds; bars are {PERCENT}s.", wide=False)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


def _lines(found: Experiment, key: str) -> dict[str, list[Row]]:
    """Return the rows by the values of all settings but one."""
    lines = dict[str, list[Row]]()
    for row in found.rows:
        if row.name in found.intervals:
            others = {name: value for name, value in row.variant.settings.items() if name != key}
            lines.setdefault(", ".join(map(str, others.values())), []).append(row)
    return lines


def curves(found: Experiment) -> Picture:
    """Draw the runs over time, those of a variant as a line with a band."""
    shown = [row for row in found.ranking if not row.failures][:_CURVES]
    runs = [(row.name, load(outcome.folder)) for row in shown for outcome in row.outcomes.values()]
    picture = learning_curves([record for _, record in runs], [name for name, _ in runs])
    left = len(found.ranking) - len(shown)
    return replace(picture, reading=f"{picture.reading} {left} others are left out.") if left else picture
