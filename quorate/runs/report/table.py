"""The table that compares runs, with the best value of each column marked.

Only finished runs are ranked, and clocks only if they are of the same kind: virtual seconds are not wall time.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from rich import box
from rich.table import Table
from rich.text import Text

from quorate.core import units
from quorate.runs.report.markup import NOTEBOOK, macros
from quorate.runs.report.methods import mask_objects
from quorate.runs.report.run_record import RunRecord, load, unique_run_names
from quorate.runs.report.target import Target, waiting_fraction

DIGITS = 8  # of the hash: enough to see whether two runs ended with the same parameters


@dataclass(frozen=True)
class Column:
    """A table column: its short and long title, how to get and format a run's value, and how to pick the best one.

    Args:
        least: function that returns the lower bound of a value that is known only between two evaluations.
    """

    title: str
    full: str
    get: Callable[[RunRecord], float | None]
    write: Callable[[float | None], str]
    best: Callable[[Sequence[float]], float] | None = None
    least: Callable[[RunRecord], float | None] | None = None

    def text(self, record: RunRecord) -> str:
        """Format a run's value, as a range if it is known only between two evaluations: `1.95 - 2.10 s`."""
        value = self.write(self.get(record))
        least = value if self.least is None else self.write(self.least(record))
        if least == value:
            return value
        number, _, unit = least.partition(" ")
        return f"{number if value.endswith(f' {unit}') else least} \N{EN DASH} {value}"


def _format_percentage(value: float | None) -> str:
    return units.NOTHING if value is None else f"{value:.1%}"


COLUMNS = (
    Column("accuracy", "accuracy", lambda record: record.result.accuracy, units.share, max),
    Column("loss", "loss", lambda record: record.result.loss, units.plain, min),
    Column("steps", "steps", lambda record: record.result.steps, units.count),
    Column("clock", "on the run's clock", lambda record: record.result.clock_seconds, units.seconds, min),
    Column("wall", "wall time of training", lambda record: record.result.wall_seconds, units.seconds, min),
    Column("bytes", "bytes sent", lambda record: record.result.bytes, units.size, min),
    Column("waiting", "of the workers' time spent waiting", waiting_fraction, _format_percentage, min),
)


_OF_FEDERATIONS = {
    "steps": replace(COLUMNS[2], title="rounds", full="rounds"),
    "waiting": replace(COLUMNS[-1], full="of the clients' and the server's time spent waiting"),
}


def columns(target: Target | None, federated: bool = False) -> tuple[Column, ...]:
    """Return the table's columns; with a target, the time and bytes until a run reached it come first.

    Args:
        federated: whether all runs are federations, which have rounds and clients.
    """
    usual = tuple(_OF_FEDERATIONS.get(column.title, column) for column in COLUMNS) if federated else COLUMNS
    if target is None:
        return usual
    seconds, sent = (
        (partial(target.cost, key=key), partial(target.least_cost, key=key)) for key in ("clock_seconds", "bytes")
    )
    return (
        Column("until", f"until {target}", seconds[0], units.seconds, min, seconds[1]),
        Column("sent", f"bytes sent until {target}", sent[0], units.size, min, sent[1]),
        *usual,
    )


def titles(target: Target | None = None, federated: bool = False) -> tuple[str, ...]:
    """Return the headings of all columns."""
    return ("run", *(column.title for column in columns(target, federated)), "model")


@dataclass(frozen=True)
class Cell:
    """The text of one table entry, and whether it is marked as the best of its column."""

    text: str
    best: bool = False


def cells(records: Sequence[RunRecord], target: Target | None = None) -> list[list[Cell]]:
    """Return a row per run, an entry per title in `titles`; the texts are not escaped."""
    rows = build_ranked_rows(records, columns(target, all(record.federated for record in records)))
    for row, record in zip(rows, records, strict=True):
        row.append(Cell((record.result.parameters_sha256 or units.NOTHING)[:DIGITS]))
    return rows


def results(records: Sequence[RunRecord], target: Target | None = None) -> tuple[list[str], list[list[Cell]]]:
    """Return the headings and rows of the results table, without the accuracy column if no run has one."""
    heads, rows = titles(target, all(record.federated for record in records)), cells(records, target)
    classifying = any(record.result.accuracy is not None for record in records)
    kept = [i for i, title in enumerate(heads) if title != "accuracy" or classifying]
    return [heads[i] for i in kept], [[row[i] for i in kept] for row in rows]


QUALITY = ("accuracy", "loss")
"""Columns whose ranking can change with the seed."""
_SEED = re.compile(r"^seed = \d+$", re.MULTILINE)


def has_repeated_seeds(records: Sequence[RunRecord]) -> bool:
    """Return whether some runs have the same recipe but different seeds."""
    recipes = [(_SEED.sub("", mask_objects(record.recipe), count=1), record.facts.get("workers")) for record in records]
    seeds = {record.facts.get("seed") for record in records}
    return len(set(recipes)) < len(recipes) and len(seeds) > 1


def build_ranked_rows(records: Sequence[RunRecord], shown: Sequence[Column]) -> list[list[Cell]]:
    """Return a row per run, with its name and a cell per column; the best value of each column is marked."""
    rows = [
        [Cell(name if record.finished else f"{name} ({record.status})")]
        for name, record in zip(unique_run_names(records), records, strict=True)
    ]
    for column in shown:
        marked = _best_value_text(column, records)
        for row, record in zip(rows, records, strict=True):
            value = column.get(record)
            best = record.finished and value is not None and column.write(value) == marked
            row.append(Cell(column.text(record), best))
    return rows


class NotebookTable(Table):
    """A table of `rich`, which a notebook shows as an HTML table."""

    cells: Sequence[Sequence[Cell]] = ()

    def _repr_html_(self) -> str:
        heads = [str(column.header) for column in self.columns]
        return str(macros(NOTEBOOK).table("", heads, self.cells, str(self.caption or "").splitlines()))

    def _repr_mimebundle_(self, include: Any = None, exclude: Any = None, **options: Any) -> dict[str, str]:
        return {**super()._repr_mimebundle_((), ()), "text/html": self._repr_html_()}


def comparison(folders: Sequence[Path], target: Target | None = None) -> Table:
    """Return the comparison of run folders for the terminal.

    Raises:
        QuorateError: if one of them is no run folder, or damaged.
    """
    dropped = (
        () if target is None else ("loss", "steps", "rounds", "wall", "model")
    )  # 80 characters are not enough for all
    records = [load(folder) for folder in folders]
    heads, rows = results(records, target)
    kept = [i for i, title in enumerate(heads) if title not in dropped]
    table = build_terminal_table([heads[i] for i in kept], [[row[i] for i in kept] for row in rows])
    notes = "\n".join(_notes(records, heads, rows, target))
    table.caption = Text(notes, style="table.caption") if notes else None
    return table


def _notes(
    records: Sequence[RunRecord], heads: Sequence[str], rows: Sequence[Sequence[Cell]], target: Target | None
) -> Iterator[str]:
    """Yield the footnotes of the comparison table."""
    if any(cell.best for row in rows for cell in row):
        reaching = "" if target is None else f"; until {target}, and the bytes sent until then"
        yield f"* best of the finished runs{reaching}"
    if any(cell.best and title in QUALITY for row in rows for cell, title in zip(row, heads, strict=True)):
        yield "with one run each, a difference can be luck: --seeds 5 shows whether it is real"
    yield from describe_selection(records)
    if has_repeated_seeds(records):
        yield "runs that differ only in their seed are not ranked by quality: the differences are luck"
    if target is not None and any("\N{EN DASH} " in cell.text for row in rows for cell in row[1:]):
        yield "a range means the target was reached between two evaluations; a smaller `evaluate` narrows it"
    objectives = [record.facts.get("objective") for record in records]
    if {"samples", "workers"} <= {*objectives}:
        alike = [
            name
            for name, objective in zip(unique_run_names(records), objectives, strict=True)
            if objective == "workers"
        ]
        yield f"{', '.join(alike)}: all workers count equally; in the other runs, by their numbers of samples"


def describe_selection(records: Sequence[RunRecord]) -> list[str]:
    """Return notes on what makes a comparison unfair: selection on the test data, or other test data."""
    named = zip(unique_run_names(records), records, strict=True)
    selected = ", ".join(name for name, record in named if record.facts.get("selected_on") == "test")
    notes = [f"{selected}: early stopping selected the model on the test data, so results are too good"] * bool(
        selected
    )
    if len({str(record.facts.get("test_targets_digest", "")) for record in records} - {""}) > 1:
        notes.append("the test data of these runs have different targets, so their results are not comparable")
    return notes


def build_terminal_table(heads: Sequence[str], rows: Sequence[Sequence[Cell]], style: str = "bold green") -> Table:
    """Build a rich table for the terminal; marked entries get a star and the given style."""
    table = NotebookTable(box=box.SIMPLE, padding=0, pad_edge=False)
    table.cells = rows
    for i, title in enumerate(heads):
        table.add_column(title, justify="right" if i else "left", overflow="fold", no_wrap=i > 0)
    for row in rows:
        table.add_row(*(Text(printable(cell.text) + "*" * cell.best, style * cell.best) for cell in row))
    return table


def printable(text: Any) -> str:
    """Return the text without control characters, which could steer a terminal."""
    return "".join(character if character.isprintable() else "?" for character in str(text))


def _best_value_text(column: Column, records: Sequence[RunRecord]) -> str | None:
    """Return the formatted best value of a column; None if the runs can't or needn't be ranked by it."""
    competing = [record for record in records if record.finished]
    if column.title in QUALITY and has_repeated_seeds(records):
        return None
    if column.best is None or (
        column.write is units.seconds and column.title != "wall" and len({record.virtual for record in competing}) > 1
    ):
        return None
    values = [value for record in competing if (value := column.get(record)) is not None]
    numbers = [value for value in values if math.isfinite(value)]
    if len(set(map(column.write, values))) < 2 or not numbers:
        return None
    best = column.best(numbers)
    if column.least is not None:  # where ranges overlap, nobody knows which is best
        others = [least for each in competing if (least := column.least(each)) is not None and column.get(each) != best]
        if any(least < best for least in others):
            return None
    return column.write(best)
