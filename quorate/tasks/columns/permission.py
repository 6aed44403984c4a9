"""Restricts which table columns may be read. Sites use the broader `quorate.tasks.data_gate.guard_data`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from quorate.tasks.columns import ByName, Table
from quorate.tasks.columns.settings import ColumnSettings
from quorate.tasks.data_gate import DataGate, DataRules, get_gate
from quorate.tasks.data_gate.guard import create_gate

_restriction: DataGate | None = None  # of all threads


@contextmanager
def restrict_columns(columns: Collection[str], never: Collection[str]) -> Iterator[Callable[[], list[str]]]:
    """Within the context, allow only certain table columns, in all threads.

    Under `guard_data`, its rules apply instead.

    Args:
        columns: the allowed columns; (): all except those in `never`.
        never: columns that must not be used, by their common names or their headings.

    Yields:
        A function that returns the listed names that no table has had so far, which may be misspelt.
    """
    global _restriction
    gate = create_gate(DataRules(Path(Path.cwd().anchor), columns=tuple(columns), never=tuple(never)))
    before, _restriction = _restriction, gate if columns or never else None
    try:
        yield lambda: list(gate.unknown)
    finally:
        _restriction = before


def get_table_gate() -> DataGate | None:
    """Return the gate through which tables are read; None if nothing restricts them."""
    return get_gate() or _restriction


def is_permitted(name: str, heading: str = "") -> bool:
    """Return whether a column may be used.

    Args:
        heading: the column's heading in the file, if it differs from `name`.
    """
    gate = get_table_gate()
    return gate is None or gate.rules.find_forbidding_rule([name, heading]) is None


def drop_forbidden_columns(
    table: Table, settings: Mapping[str, ColumnSettings]
) -> tuple[Table, Mapping[str, ColumnSettings]]:
    """Return the table and the column settings, both without the columns that must not be used."""
    if get_table_gate() is None:
        return table, settings
    common = {table.columns.resolve_name(each.source or name): name for name, each in settings.items()}
    kept = ByName({name: each for name, each in table.columns.items() if is_permitted(common.get(name, name), name)})
    described = {name: each for name, each in settings.items() if is_permitted(name, each.source or name)}
    return replace(table, columns=kept), described
