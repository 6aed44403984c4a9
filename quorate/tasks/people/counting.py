"""Counts the people behind rows.

`people` is always the id (n,) of each row's person. A negative id is blank. Such a row may belong to anybody who is
counted already, so it adds nobody to a count.
"""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

type Floats = NDArray[np.float64]
type Integers = NDArray[np.int64]
type Mask = NDArray[np.bool_]


def count_people(people: Integers) -> int:
    """Return the number of different people."""
    return len(_list_distinct(people[people >= 0]))


def count_people_by_cell(people: Integers, cells: Integers, size: int) -> Integers:
    """Return the number of people (size,) in each cell, given the cell (n,) of each row."""
    is_known = people >= 0
    pairs = _list_distinct(people[is_known] * size + cells[is_known])
    return np.bincount(pairs % size, minlength=size)


def count_people_in(people: Integers, cells: Mask) -> Integers:
    """Return the number of people (c,) in cells (n, c) that may overlap."""
    return count_shared_people(people, cells, np.ones((len(people), 1), dtype=bool))[:, 0]


def count_shared_people(people: Integers, first: Mask, second: Mask) -> Integers:
    """Return the number of people (a, b) with a row that is in one of the first (n, a) and second (n, b) cells."""
    if count_people(people) == len(people):
        return (first.T.astype(np.float32) @ second.astype(np.float32)).astype(np.int64)
    order = np.argsort(people, kind="stable")
    order = order[people[order] >= 0]
    counts = np.zeros((first.shape[1], second.shape[1]), dtype=np.int64)
    for index, cell in enumerate(second.T):
        rows = order[cell[order]]
        if len(rows):
            starts = np.unique(people[rows], return_index=True)[1]
            counts[:, index] = np.logical_or.reduceat(first[rows], starts, axis=0).sum(axis=0)
    return counts


def count_carriers(people: Integers, weights: Floats, share: float) -> int:
    """Return the smallest number of people who have a share of the rows' weights (n,); 0 if these are all 0."""
    total = weights.sum()
    if not total:
        return 0
    is_known = people >= 0
    person = np.unique(people[is_known], return_inverse=True)[1]
    descending = np.sort(np.bincount(person, weights[is_known]))[::-1]
    # At worst, all blank rows belong to the person with the largest weight.
    carried = weights[~is_known].sum() + np.cumsum(descending)
    return int((carried < share * total).sum()) + 1


def count_own_rows(people: Integers) -> Integers:
    """Return the number of rows (n,) that each row's person has; 1 for a blank id."""
    _, person, counts = np.unique(people, return_inverse=True, return_counts=True)
    return np.where(people >= 0, counts[person], 1)


def find_first_rows(people: Integers) -> Integers:
    """Return the position of each person's first row, in ascending order."""
    ids, rows = np.unique(people, return_index=True)
    return np.sort(rows[ids >= 0])


def find_range(values: Floats, people: Integers, size: int) -> tuple[float, float]:
    """Return the lowest and the highest value that `size` people reach; the first is larger if they are too few."""
    return _find_lowest(values, people, size), -_find_lowest(-values, people, size)


def number_cells(*columns: Floats) -> Integers:
    """Return a number (n,) from 0 for each row, which is the same for rows that agree in all columns (n,)."""
    return np.unique(np.column_stack(columns), axis=0, return_inverse=True)[1].reshape(-1)


def _find_lowest(values: Floats, people: Integers, size: int) -> float:
    order = np.argsort(values)
    first_rows = find_first_rows(people[order])
    if len(first_rows) < size:
        return math.inf
    return float(values[order[first_rows[size - 1]]])


def _list_distinct(ids: Integers) -> Integers:
    """Return the different ids. With counts, NumPy sorts them, which is many times faster than its hash table."""
    return np.unique(ids, return_counts=True)[0]
