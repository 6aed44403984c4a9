"""The table of the energy of runs, its price and its CO2; see `quorate.runs.costs.energy`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from rich.table import Table

from quorate.core import units
from quorate.runs.report.run_record import RunRecord
from quorate.runs.report.table import Cell, Column, build_ranked_rows, build_terminal_table


def _energy_column(title: str, full: str, key: str, write: Callable[[float | None], str]) -> Column:
    """Build a table column for one entry of a run's energy results, in which the lowest value is best."""
    return Column(title, full, lambda record: record.result.energy.get(key), write, min)


COLUMNS = (
    _energy_column("energy", "of machines and network", "joules", units.joules),
    _energy_column("machines", "of the machines", "machine_joules", units.joules),
    _energy_column("network", "of the network", "network_joules", units.joules),
    _energy_column("money", "for electricity, rent and traffic", "money", units.money),
    _energy_column("CO2", "CO2 equivalents", "grams", units.grams),
)
TITLES = ("run", *(column.title for column in COLUMNS), "source")
READING = (
    "Modelled: computed from the power, the prices and the CO2 per kilowatt-hour in [cluster], or from defaults."
    " Measured: the machines' energy was read from their processors, which count other programs, too; the network's is"
    " modelled."
)


def cells(records: Sequence[RunRecord]) -> list[list[Cell]]:
    """Return the cells of the energy table: a row per run, an entry per title in `TITLES`.

    The result is [] if no run has energy data.

    Measured energy is not ranked against modelled energy, nor money against that of another currency.
    """
    sources = [record.result.energy_source for record in records]
    if not any(sources):
        return []
    currencies = {record.result.currency for record in records if "money" in record.result.energy}
    alike = {column.title: len({source for source in sources if source}) == 1 for column in COLUMNS}
    alike["money"] &= len(currencies) == 1
    rows = build_ranked_rows(
        records, [column if alike[column.title] else replace(column, best=None) for column in COLUMNS]
    )
    money = TITLES.index("money")
    for row, record in zip(rows, records, strict=True):
        if record.result.currency and "money" in record.result.energy:
            row[money] = replace(row[money], text=f"{row[money].text} {record.result.currency}")
        row.append(Cell(record.result.energy_source or units.NOTHING))
    return rows


def results(records: Sequence[RunRecord]) -> tuple[list[str], list[list[Cell]]]:
    """Return the headings and rows of the energy table, without the money column if no run has a price."""
    priced = any("money" in record.result.energy for record in records)
    kept = [place for place, title in enumerate(TITLES) if title != "money" or priced]
    return [TITLES[place] for place in kept], [[row[place] for place in kept] for row in cells(records)]


def table(records: Sequence[RunRecord]) -> Table | None:
    """Return the energy table for the terminal; None if no run has energy data."""
    heads, rows = results(records)
    return build_terminal_table(heads, rows) if rows else None
