"""Codes for missing values, such as 999, that only a few people have at a site with rules.

A study stops at such a code, but this site must not report what is true of so few people. So they count as missing.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import polars as pl

from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.missing_codes import find_missing_codes
from quorate.tasks.data_gate import DataGate


def blank_rare_codes(gate: DataGate, column: Column) -> Column:
    """Return a column of the whole table without its rare codes; the same object if it has none."""
    if column.kind != "number":
        return column
    values = column.values.to_numpy()
    for code in find_missing_codes(values, only_customary=True):
        rows = np.flatnonzero(values == code)
        if gate.count_people_in_rows({column.name: column.take(pl.Series(rows))}) < gate.rules.group_size:
            column = replace(column, values=column.values.clone().scatter(rows, None))
    return column
