"""Finds combinations of columns that single out a few people.

If a combination v = X c of a matrix's columns is 0 for everybody but one person, then sums of products with the columns
give that person's values. The largest share that a person can have in the sum of squares of any v is their leverage.

Source: Hoaglin and Welsch, "The hat matrix in regression and ANOVA", The American Statistician 32(1), 1978.
"""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from quorate.tasks.records import Floats, Integers

ISOLATED = 0.9999
"""The share of a combination above which several people count as singled out."""

WHOLE = 1 - 1e-8
"""The share of a combination that is 0 for everybody else."""

_NEGLIGIBLE = 1e-9  # a singular value whose square is lost in sums of float64 products
_INVOLVED = 0.1  # the weight of a column or a person in a combination, relative to the largest one
_MAX_STARTS = 50  # people from whom the search for a group begins


def find_isolating_columns(
    matrix: Floats, people: Integers, min_cell: int, max_leverage: float, exact_from: int | None = None
) -> list[int]:
    """Return the columns of a combination that singles out a few people; empty if none is found.

    One person is singled out above `max_leverage`, and fewer than `min_cell` people above `ISOLATED`. The first test is
    exact. The second is a greedy search, since finding the sparsest combination is NP-hard.

    Args:
        matrix: Finite numbers (n, d). A constant column is implied.
        people: The id (n,) of each row's person.
        exact_from: The size from which a group counts only if the combination is 0 for everybody else.
    """
    for _, weights in _search_groups(matrix, people, min_cell, max_leverage, exact_from):
        return [int(each) for each in np.flatnonzero(weights >= _INVOLVED * weights.max())]
    return []


def find_isolated_rows(matrix: Floats, people: Integers, min_cell: int, max_leverage: float) -> Integers:
    """Return the indices of the rows of the people who are found to be singled out; see `find_isolating_columns`."""
    is_isolated = np.zeros(len(people), dtype=bool)
    for in_group, _ in _search_groups(matrix, people, min_cell, max_leverage):
        is_isolated |= in_group
    return np.flatnonzero(is_isolated)


def _search_groups(
    matrix: Floats, people: Integers, min_cell: int, max_leverage: float, exact_from: int | None = None
) -> Iterator[tuple[NDArray[np.bool_], Floats]]:
    """Yield a mask (n,) of each group that is singled out, and the columns' weights (d,) in its combination."""
    if min_cell < 2 or max_leverage >= 1 or not matrix.size:
        return
    basis, to_columns = _orthonormalize(matrix)
    person = np.unique(people, return_inverse=True)[1]
    traces = np.bincount(person, np.square(basis).sum(axis=1))
    least_trace = min(max_leverage, ISOLATED / (min_cell - 1))
    of_group = max(ISOLATED, max_leverage)
    limits = [max_leverage, *(of_group if size < (exact_from or min_cell) else WHOLE for size in range(2, min_cell))]
    for rank, first in enumerate(np.argsort(-traces, kind="stable")):
        if traces[first] < least_trace:
            break
        largest_group = min_cell - 1 if rank < _MAX_STARTS else 1
        direction = _grow_group(basis, person, int(first), limits[:largest_group])
        if direction is not None:
            shares = np.bincount(person, np.square(basis @ direction))
            in_group = shares >= _INVOLVED * shares.max()
            yield in_group[person], np.abs(to_columns @ direction)[1:]


def _orthonormalize(matrix: Floats) -> tuple[Floats, Floats]:
    """Return an orthonormal basis (n, r) of a constant and the columns, and its weights (d + 1, r) of unit columns."""
    columns = np.column_stack([np.ones(len(matrix)), matrix - np.median(matrix, axis=0)])
    largest = np.abs(columns).max(axis=0)
    columns /= np.where(largest > 0, largest, 1.0)
    columns /= np.maximum(np.linalg.norm(columns, axis=0), 1.0)
    left, values, right = np.linalg.svd(columns, full_matrices=False)
    kept = values > _NEGLIGIBLE * values[0]
    return left[:, kept], right[kept].T / values[kept]


def _grow_group(basis: Floats, person: Integers, first: int, limits: list[float]) -> Floats | None:
    """Add people to a group until a combination singles it out, and return that combination (r,); None if none does.

    Args:
        limits: The largest share of a group of 1, 2, ... people.
    """
    in_group = person == first
    for limit in limits:
        _, values, directions = np.linalg.svd(basis[in_group], full_matrices=False)
        if values[0] ** 2 > limit:
            return np.asarray(directions[0])
        outside = np.square(basis @ directions[0]) * ~in_group
        in_group |= person == np.bincount(person, outside).argmax()
    return None
