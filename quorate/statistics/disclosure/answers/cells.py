"""Assigns rows to cells, and counts the people in cells and in their intersections."""

from __future__ import annotations

import numpy as np

from quorate.statistics.inputs.recoding import DECIMALS
from quorate.statistics.suppression import Mask
from quorate.tasks.records import Floats, Records, Schema


def mark_cells(schema: Schema, records: Records, study: Records, table: Records) -> Mask:
    """Return the cells (n, cells) of each row, given the rows that decide how numbers are divided."""
    blocks = [np.empty((len(records), 0), dtype=bool)]
    for index, variable in enumerate(schema.predictors):
        values = records.values[:, index]
        if variable.categories:
            blocks.append(values[:, None] == np.arange(len(variable.categories) + 1))
        else:
            blocks.append(mark_numbers(values, choose_basis(study.values[:, index], table.values[:, index])))
    return np.hstack(blocks)


def choose_basis(study: Floats, table: Floats) -> Floats:
    """Return the values by which a numeric column is divided: the study's, or if they are constant the whole table's.

    The cells are then the same, whether or not the study has the one person with another value.
    """
    if len(study) and np.ptp(study) > 0:
        return study
    return table[np.isfinite(table)]


def mark_numbers(values: Floats, study: Floats) -> Mask:
    """Return the two cells (n, 2) of a numeric column: the sets of rows to which sums of its products can be reduced.

    With two values, these are the rows with the lower and with the upper one. If most rows have one value, they are all
    rows and the others. Otherwise, both have all rows. A constant column has no rows in either.
    """
    distinct, counts = np.unique(study, return_counts=True)
    if len(distinct) < 2:
        return np.zeros((len(values), 2), dtype=bool)
    if len(distinct) == 2:
        return np.asarray(values[:, None] == distinct)
    cells = np.repeat(np.isfinite(values)[:, None], 2, axis=1)
    if 2 * counts.max() >= len(study):
        usual = distinct[counts.argmax()]
        cells[:, int(usual < distinct[-1])] &= values != usual
    return cells


def mark_finer(records: Records) -> Mask:
    """Return whether each row's predictors, target and time need more than 0, 1, ... decimals (n, (p + 2) * DECIMALS).

    If one age is 63.75 and all others are whole, the sum of the ages of the dead tells whether she has died.
    """
    values = np.column_stack([records.values, records.target, records.time])
    marks = [np.abs(values - values.round(each)) > 1e-13 * np.abs(values) for each in range(DECIMALS)]
    return np.stack(marks, axis=-1).reshape(len(values), values.shape[1] * DECIMALS)


def mark_unusual(values: Floats, usual: int) -> Mask:
    """Return the rows (n, p) of each column that have a value, but none of its `usual` most frequent ones."""
    marks = np.isfinite(values)
    for index, column in enumerate(values.T):
        distinct, counts = np.unique(column[marks[:, index]], return_counts=True)
        marks[:, index] &= ~np.isin(column, distinct[np.argsort(-counts, kind="stable")[:usual]])
    return marks
