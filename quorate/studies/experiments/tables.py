"""The result of an experiment in words and tables: for the terminal, a paper, a spreadsheet or a program."""

from __future__ import annotations

import io
from collections.abc import Iterator
from math import isfinite
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rich.table import Table

from quorate.core import units
from quorate.runs.console import TextConsole
from quorate.runs.report import table_file
from quorate.runs.report.page import written
from quorate.runs.report.table import Cell, drawn
from quorate.studies.experiments.experiment import Experiment, Row
from quorate.studies.experiments.statistics import LEVEL, Difference, Interval
from quorate.studies.experiments.variants import text_of

if TYPE_CHECKING:
    import polars

PERCENT = f"{LEVEL:.0%} interval".replace("%", " %")
_REASONS = 3  # why runs failed, at most
COSTS = {"clock_seconds": ("clock", units.seconds), "bytes": ("sent", units.size)}


def headline(found: Experiment) -> str:
    """Return the result in a sentence."""
    ranking = [row for row in found.ranking if row.name in found.intervals]
    if not ranking:
        return f"No variant has a {found.measure.title} of all its runs."
    best, *others = ranking
    mean = found.measure.text(found.intervals[best.name].mean)
    if not others:
        return f"{best.name}: {found.measure.title} {mean}."
    if not found.differences:
        return f"{best.name} comes first, with one run each: luck may decide. More seeds show whether it does."
    unsure = [row.name for row in others if not _is_shown(found, best, row)]
    if not unsure:
        whom = others[0].name if len(others) == 1 else f"all {len(others)} others"
        return f"{best.name} is better than {whom}: mean {found.measure.title} {mean}."
    if len(unsure) == len(others) == 1:
        other = found.measure.text(found.intervals[others[0].name].mean)
        return f"No difference shown: {best.name} has a mean {found.measure.title} of {mean}, {others[0].name} {other}."
    if len(unsure) == len(others):
        return f"No difference shown: {best.name} has the best mean {found.measure.title}, {mean}, which may be luck."
    named = ", ".join(unsure[:_REASONS]) + (f" and {len(unsure) - _REASONS} more" if len(unsure) > _REASONS else "")
    return f"{best.name} has the best mean {found.measure.title}, {mean}, but no difference is shown to {named}."


def _is_shown(found: Experiment, best: Row, other: Row) -> bool:
    difference = found.against(other.name, best.name)
    return difference is not None and difference.shown


def verdict(found: Experiment, row: Row) -> str:
    """Return how a variant compares with the best one."""
    best = found.ranking[0]
    if row.name not in found.intervals:
        return "not comparable"
    if row is best:
        return "best mean" if len(found.intervals) > 1 else ""
    if not found.differences:
        return ""
    return "worse" if _is_shown(found, best, row) else "no difference shown"


def range_of(found: Experiment, given: Interval | None) -> str:
    """Return an interval as text."""
    if given is None or not isfinite(given.low):
        return units.NOTHING
    return f"{found.measure.text(given.low)} \N{EN DASH} {found.measure.text(given.high)}"


def cells(found: Experiment, deviations: bool = False) -> tuple[list[str], list[list[Cell]]]:
    """Return heads and rows, the best mean first.

    Args:
        deviations: standard deviations in place of the intervals, as papers have them.
    """
    name = "until" if found.measure.target is not None else found.measure.name
    shown = {key: each for key, each in COSTS.items() if key != found.measure.name}
    heads = ["", name, *([] if deviations else [PERCENT]), "against the best", *(title for title, _ in shown.values())]
    rows = []
    for row in found.ranking:
        own = found.intervals.get(row.name)
        mean = found.measure.text(None if own is None else own.mean)
        if deviations and own is not None:
            mean += f" ± {found.measure.text(found.deviations[row.name])}"
        entries = [row.name, mean, *([] if deviations else [range_of(found, own)]), verdict(found, row)]
        entries += [write(row.cost(key)) for key, (_, write) in shown.items()]
        rows.append([Cell(text) for text in entries])
    return heads, rows


def table(found: Experiment) -> Table:
    """Return the experiment for the terminal."""
    heads, rows = cells(found)
    made = drawn(heads, rows)
    seeds = max(len(row.outcomes) for row in found.rows)
    how = "intervals of the mean by Student's t, all pairs of differences tested by Holm's method"
    made.caption = "\n".join([*([f"{seeds} seeds; {how}"] if seeds > 1 else []), *notes(found)])
    return made


def text(found: Experiment) -> str:
    """Return headline and table as plain text."""
    console = TextConsole(file=io.StringIO(), width=120)
    console.print(headline(found), table(found), sep="\n", markup=False)
    return console.file.getvalue()  # type: ignore[attr-defined, no-any-return]


def notes(found: Experiment) -> Iterator[str]:
    """Yield what a reader of the table must know."""
    for row in found.rows:
        if row.tuned:
            chosen = ", ".join(f"{key} = {text_of(value)}" for key, value in row.tuned.items())
            yield f"{row.name}: {chosen}, chosen on validation data"
        yield from (f"{row.name}: {line}" for line in row.notes)
        if row.variant.left_out:
            yield f"{row.name}: without {', '.join(row.variant.left_out)}, for which it has no use"
        if row.failures:
            count = f"{len(row.failures)} of {len(row.outcomes)} runs failed"
            yield f"{row.name}: {count}, the first: {row.failures[0]}"
        elif row.name not in found.values:
            reached = sum(found.measure.value(each) is not None for each in row.outcomes.values())
            yield f"{row.name}: {reached} of {len(row.outcomes)} runs have a {found.measure.title}"


def records(found: Experiment) -> list[dict[str, Any]]:
    """Return a mapping for each run: variant, settings, seed, measures, costs, and its folder."""
    lines = []
    for row in found.rows:
        for seed, outcome in row.outcomes.items():
            costs = {name: outcome.result.get(name) for name in ("steps", "clock_seconds", "wall_seconds", "bytes")}
            settings = {key: _plain(value) for key, value in (row.variant.settings or row.tuned).items()}
            lines.append(
                {"name": row.name, **settings, "seed": seed, **outcome.measures, **costs}
                | {"failed": outcome.failed or None, "run": str(outcome.folder)}
            )
    return lines


def _plain(value: Any) -> Any:
    return value if isinstance(value, bool | int | float | str) else text_of(value)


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
        return written(safe.rename(table_file.as_text).write_csv(), to)
    heads, rows = cells(found, deviations=True)
    return written((table_file.latex if to.suffix == ".tex" else table_file.markdown)(heads, rows), to)


def as_json(found: Experiment) -> dict[str, Any]:
    """Return the experiment as `--json` prints it."""
    return {
        "measure": found.measure.title,
        "level": LEVEL,
        "variants": [
            {
                "name": row.name,
                "settings": {key: _plain(value) for key, value in (row.variant.settings or row.tuned).items()},
                "mean": own.mean if (own := found.intervals.get(row.name)) else None,
                "interval": [own.low, own.high] if own else None,
                "deviation": found.deviations.get(row.name),
                "values": {str(seed): value for seed, value in found.values.get(row.name, {}).items()},
                "verdict": verdict(found, row),
            }
            for row in found.ranking
        ],
        "differences": [_difference(each) for each in found.differences],
        "runs": records(found),
    }


def _difference(each: Difference) -> dict[str, Any]:
    own = each.interval
    return {
        "of": [each.one, each.other],
        "mean": own.mean,
        "interval": [own.low, own.high],
        "shown": each.shown,
        "paired": each.paired,
    }
