"""Columns that are read from a table of given cells."""

from __future__ import annotations

from quorate.tasks.columns.files import read
from quorate.tasks.columns.kinds import parse_columns
from quorate.tasks.data_gate.column_settings import ColumnSettings


def columns(folder, cells, **settings):
    """Read columns of a table whose cells are separated by semicolons."""
    rows = [";".join(row) for row in zip(*cells.values(), strict=True)]
    (folder / "table.csv").write_text("\n".join([";".join(cells), *rows]))
    known = {name: ColumnSettings(**each) for name, each in settings.items()}
    return parse_columns(read(folder / "table.csv"), known, "site.toml")


def repeated(*cells, rows=60):
    return [cells[row % len(cells)] for row in range(rows)]
