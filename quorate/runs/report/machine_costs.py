"""The table of what runs cost each client and the server; see `quorate.runs.costs.machine_costs`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from rich.table import Table

from quorate.core import units
from quorate.runs.report.run_record import RunRecord
from quorate.runs.report.table import Cell, Column, build_ranked_rows, build_terminal_table


def cost(record: RunRecord, role: str, measure: str) -> float | None:
    """Return a run's mean cost `measure` per "worker" or "server"; None if it is unknown, or there is no such role."""
    return record.result.costs.get(role, {}).get(measure)


def _cost_column(title: str, full: str, role: str, measure: str, write: Callable[[float | None], str]) -> Column:
    """Build a table column for one cost of the clients or the server, in which the lowest value is best."""
    return Column(title, full, partial(cost, role=role, measure=measure), write, min)


COLUMNS = (
    _cost_column("up", "sent by a client", "worker", "sent_bytes", units.size),
    _cost_column("down", "received by a client", "worker", "received_bytes", units.size),
    _cost_column("computes", "compute time of a client", "worker", "computing_seconds", units.seconds),
    _cost_column("samples", "samples whose gradient a client computes", "worker", "samples", units.count),
    _cost_column("memory", "a client's parameters", "worker", "parameter_bytes", units.size),
    _cost_column("server computes", "compute time of the server", "server", "computing_seconds", units.seconds),
)
TITLES = ("run", *(column.title for column in COLUMNS))
READING = (
    "Averages per client, or per worker that has data. Samples: the number of per-sample gradients that it computes; a"
    " gradient of part of the model counts in proportion to its multiplications. Memory: the size of the parameters"
    " that it holds."
)


def cells(records: Sequence[RunRecord]) -> list[list[Cell]]:
    """Return the cells of the cost table: a row per run, an entry per title in `TITLES`; [] if no run has costs."""
    return build_ranked_rows(records, COLUMNS) if any(record.result.costs for record in records) else []


def table(records: Sequence[RunRecord]) -> Table | None:
    """Return the table of costs per machine for the terminal; None if no run has costs."""
    rows = cells(records)
    if not rows:
        return None
    shown = build_terminal_table(TITLES, rows)
    shown.caption = "averages per client, or per worker that has data"
    return shown
