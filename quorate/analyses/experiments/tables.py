"""The result of an experiment as tables: for the terminal, a paper, a spreadsheet or a program."""

from __future__ import annotations

import io
from math import isfinite
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.table import Table
from rich.text import Text

from quorate.analyses.experiments.conclusions import describe_reuse, headline, notes, summarize, verdict
from quorate.analyses.experiments.experiment import Experiment, Row
from quorate.analyses.experiments.statistics import LEVEL, Difference, Interval
from quorate.analyses.experiments.variants import format_value
from quorate.core import units
from quorate.runs.console import TextConsole
from quorate.runs.report import table_file
from quorate.runs.report.page import write_text_file
from quorate.runs.report.table import Cell, build_terminal_table, printable

if TYPE_CHECKING:
    import polars

_LEVEL = f"{LEVEL:.0%}".replace("%", " %")
PERCENT = f"{_LEVEL} interval"
COSTS = {"clock_seconds": ("clock", units.seconds), "bytes": ("sent", units.size)}


def format_interval(found: Experiment, given: Interval | None) -> str:
    """Return an interval as text."""
    if given is None or not isfinite(given.low):
        return units.NOTHING
    return f"{found.measure.text(given.low)} \N{EN DASH} {found.measure.text(given.high)}"


def difference_label(found: Experiment) -> str:
    """Return the name of the differences' intervals; with several pairs, the level is that of all pairs together."""
    return PERCENT if len(found.differences) == 1 else f"{_LEVEL} simultaneous interval"


def mark_verdict(found: Experiment, row: Row) -> str:
    """Return a variant's verdict for a table, with "selected on test" appended where that caveat applies."""
    return ", ".join(filter(None, [verdict(found, row), "selected on test" if row.selected_on_test else ""]))


def build_table_cells(found: Experiment, deviations: bool = False) -> tuple[list[str], list[list[Cell]]]:
    """Return the results table's column headings and rows, the best mean first.

    Args:
        deviations: whether to show standard deviations instead of confidence intervals, as papers do.
    """
    measure, has_spread = found.measure, found.seeds > 1
    name = measure.name if measure.target is None else measure.title if deviations else "until"
    if deviations and has_spread:
        name += f" (mean ± SD, {found.seeds} seeds)"
    ranged = has_spread and not deviations
    shown = {key: each for key, each in COSTS.items() if key != measure.name}
    heads = ["", name, *([PERCENT] if ranged else []), "against the best", *(title for title, _ in shown.values())]
    rows = []
    for row in found.ranking:
        own = found.intervals.get(row.name)
        mean = measure.text(None if own is None else own.mean)
        if deviations and has_spread and own is not None:
            mean += f" ± {measure.text(found.deviations[row.name])}"
        entries = [row.name, mean, *([format_interval(found, own)] if ranged else []), mark_verdict(found, row)]
        entries += [write(row.mean_cost(key)) for key, (_, write) in shown.items()]
        rows.append([Cell(text) for text in entries])
    return heads, rows


def _describe_test(found: Experiment) -> list[str]:
    """Return a line that describes the significance test behind the verdicts; empty if nothing was tested."""
    if not found.differences:
        return []
    return [f"{found.seeds} seeds; worse: the {difference_label(found)} of the seed-by-seed difference excludes 0"]


def table(found: Experiment) -> Table:
    """Return the experiment's results as a terminal table."""
    made = build_terminal_table(*build_table_cells(found))
    lines = [*_describe_test(found), *notes(found), *describe_reuse(found)]
    made.caption = Text("\n".join(map(printable, lines)), style="table.caption")
    made.caption_justify = "left"
    return made


def text(found: Experiment) -> str:
    """Return headline and table as plain text."""
    console = TextConsole(file=io.StringIO(), width=120, force_jupyter=False)
    console.print(*summarize(found), table(found), sep="\n", markup=False)
    return console.file.getvalue()  # type: ignore[attr-defined, no-any-return]


def records(found: Experiment) -> list[dict[str, Any]]:
    """Return a dict for each run: variant, settings, seed, metrics, costs, and run folder.

    With a target, the compared cost has a key such as `clock_seconds_until_target`; it is None if the run missed it.
    """
    lines, measure = [], found.measure
    for row in found.rows:
        for seed, outcome in row.outcomes.items():
            costs = {name: outcome.result.get(name) for name in ("steps", "clock_seconds", "wall_seconds", "bytes")}
            settings = {key: _to_scalar(value) for key, value in (row.variant.settings or row.tuned).items()}
            until = {"target": str(measure.target), f"{measure.name}_until_target": measure.value(outcome)}
            lines.append(
                {"name": row.name, **settings, "seed": seed, **outcome.measures, **costs}
                | ({} if measure.target is None else until)
                | {key: outcome.result[key] for key in ("selected_on",) if key in outcome.result}
                | {"failed": outcome.failed or None, "run": str(outcome.folder), "reused": outcome.reused}
            )
    return lines


def _to_scalar(value: Any) -> Any:
    """Return a bool, number or string unchanged, and any other setting value as text."""
    return value if isinstance(value, bool | int | float | str) else format_value(value)


def frame(found: Experiment) -> polars.DataFrame:
    """Return a data frame with a row for each run."""
    import polars

    return polars.DataFrame(records(found), infer_schema_length=None)


def write(found: Experiment, to: Path) -> Path:
    """Write the results: .csv has a row for each run; .tex and .md a row for each variant, with standard deviations."""
    table_file.require_format(to)
    if to.suffix == ".csv":
        import polars

        text = polars.selectors.string()
        safe = frame(found).with_columns(text.map_elements(table_file.as_text, polars.String))
        return write_text_file(safe.rename(table_file.as_text).write_csv(), to)
    heads, rows = build_table_cells(found, deviations=True)
    lines = [*summarize(found), *_describe_test(found), *notes(found)]
    return write_text_file((table_file.latex if to.suffix == ".tex" else table_file.markdown)(heads, rows, lines), to)


def as_json(found: Experiment) -> dict[str, Any]:
    """Return the experiment as `--json` prints it."""
    return {
        "measure": found.measure.title,
        "higher_is_better": found.measure.rises,
        "headline": headline(found),
        "notes": list(notes(found)),
        "reused": found.reused,
        "cache": list(describe_reuse(found)),
        "level": LEVEL,
        "variants": [
            {
                "name": row.name,
                "settings": {key: _to_scalar(value) for key, value in (row.variant.settings or row.tuned).items()},
                "mean": own.mean if (own := found.intervals.get(row.name)) else None,
                "interval": [own.low, own.high] if own else None,
                "deviation": found.deviations.get(row.name),
                "values": {str(seed): value for seed, value in found.values.get(row.name, {}).items()},
                "verdict": verdict(found, row),
                "selected_on_test": row.selected_on_test,
                "seeds_needed": found.seeds_needed(row.name),
            }
            for row in found.ranking
        ],
        "differences": [_difference_to_json(each) for each in found.differences],
        "runs": records(found),
    }


def _difference_to_json(each: Difference) -> dict[str, Any]:
    own = each.interval
    return {
        "of": [each.one, each.other],
        "mean": own.mean,
        "interval": [own.low, own.high],
        "level": LEVEL,
        "simultaneous": True,
        "shown": each.shown,
        "paired": each.paired,
    }
