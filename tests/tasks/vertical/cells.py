"""Encodes one column of text cells, as a party does with its table."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import polars as pl
from torch import Tensor

from quorate.tasks.columns import MISSING, ByName, Cells, Table
from quorate.tasks.columns.kinds import parse_columns
from quorate.tasks.columns.tables import SITE, keys_as_numbers
from quorate.tasks.data_gate.column_settings import ColumnSettings
from quorate.tasks.vertical.binned import BinnedColumns
from quorate.tasks.vertical.encoding import fit_encoding


def encode_cells(
    path: Path, column: str, lines: Sequence[int], cells: Sequence[str], bins: int, is_text: bool
) -> Tensor:
    """Parse a column of text cells, fit an encoding on it, and return the encoded inputs (n, bins), float32.

    Args:
        path: the file's path, for error messages.
        lines: the line number of each row.
        is_text: whether to treat numbers as categorical codes.
    """
    text = pl.Series(column, cells, dtype=pl.String).str.strip_chars()
    text = text.set(text.str.contains(MISSING), None)
    settings = {column: ColumnSettings(kind="text")} if is_text else {}
    found = keys_as_numbers(
        parse_columns(Table(path, ByName({column: Cells(text)}), lines.__getitem__), settings, SITE)[column]
    )
    return BinnedColumns.from_columns([fit_encoding(found, bins)(found)], len(cells), bins)[:]
