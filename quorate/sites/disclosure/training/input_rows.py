"""Replaces the rows that a combination of a model's inputs and target singles out.

Dropping a column would show that such a row exists. A copy of another row satisfies every linear equation that all
other rows satisfy, so two columns that differ in one person become equal.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import numpy as np

from quorate.sites.disclosure.refusals import refuse_selection
from quorate.sites.disclosure.training.input_columns import Rows, coarsen_columns, has_common_target, locate_inputs
from quorate.tasks.columns.derived import locate_derived
from quorate.tasks.columns.encoding import Feature
from quorate.tasks.people.counting import count_people
from quorate.tasks.people.leverage import ISOLATED, find_isolated_rows
from quorate.tasks.records import Floats, Integers

_PEOPLE_PER_COLUMN = 3  # with fewer, some combination of all columns singles out ordinary people
_MAX_NEIGHBOURS = 8  # columns of a wide table that are tested together
_PEOPLE_PER_NEIGHBOUR = 10


def repair_rows(rows: Rows, features: Sequence[Feature], min_cell: int, max_leverage: float) -> Rows:
    """Return rows in which no column, and no combination that is tested, singles out fewer than `min_cell` people.

    If that would replace most people, the predictors with the fewest values are cleared, half of them at a time.

    Raises:
        RuleBroken: If no value of the target is frequent, or no predictor would remain.
    """
    if max_leverage < 1:
        rows = _replace_exceptions(rows, features, min_cell)
    require_common_target(rows, features[-1], min_cell)
    rows = coarsen_columns(rows, rows, features, min_cell)
    places = [place for _, place in locate_inputs(features)]
    while places:
        repaired = _replace_isolated(rows, features, min_cell, max_leverage)
        if repaired is not None:
            return repaired
        places.sort(key=lambda place: -len(np.unique(rows.x[:, place], axis=0)))
        kept = len(places) // 2
        for place in places[kept:]:
            rows.x[:, place] = 0
        del places[kept:]
    raise refuse_selection(
        f"`max_leverage = {max_leverage:g}`, and combinations of the model's inputs single out most people:"
        " use more rows or fewer `folds`"
    )


def require_common_target(rows: Rows, target: Feature, min_cell: int) -> None:
    """Raise `RuleBroken` if there is no frequent value of the target with which rare ones could be counted."""
    if not has_common_target(rows, target, min_cell):
        raise refuse_selection(
            f"`min_cell = {min_cell}`, and too few people share a class or a range of the target:"
            " use more rows, fewer classes or fewer `folds`"
        )


def _replace_exceptions(rows: Rows, features: Sequence[Feature], min_cell: int) -> Rows:
    """Replace the few rows that break an equation between numeric columns.

    This precedes the clipping of tails. Such a row can move one column's limit, and then all clipped rows break the
    equation a little, which hides the row from the search but not from the server.
    """
    numbers = []
    for feature, place in locate_inputs(features):
        if feature.kind != "category":
            own = rows.x[:, place]
            derived = locate_derived(feature)
            numbers += [each[:, None] for each in (own[:, 0], *own[:, derived.tail].T, *own[:, derived.waves].T)]
    if not features[-1].categories:
        numbers.append(rows.y[:, None])
    varied = [each for each in numbers if np.ptp(each) > 0]
    ordinary = [each for each in varied if not len(find_isolated_rows(each, rows.people, min_cell, ISOLATED))]
    if len(ordinary) < 2:
        return rows
    is_exception = np.zeros(len(rows.y), dtype=bool)
    for columns in _choose_columns(np.hstack(ordinary), count_people(rows.people)):
        is_exception[find_isolated_rows(columns, rows.people, min_cell, ISOLATED)] = True
    if is_exception.mean() > 0.5:  # `repair_rows` then clears columns
        return rows
    return _replace_rows(rows, np.flatnonzero(is_exception))


def _replace_isolated(rows: Rows, features: Sequence[Feature], min_cell: int, max_leverage: float) -> Rows | None:
    """Replace coarsened rows until none is singled out; None if fewer than half of the people would remain."""
    target = features[-1]
    people = count_people(rows.people)
    while True:
        isolated = _find_isolated(rows, target, min_cell, max_leverage)
        if not len(isolated):
            return rows
        if 2 * count_people(np.delete(rows.people, isolated)) < people:
            return None
        rows = _replace_rows(rows, isolated)
        if not has_common_target(rows, target, min_cell):
            return None
        rows = coarsen_columns(rows, rows, features, min_cell)


def _find_isolated(rows: Rows, target: Feature, min_cell: int, max_leverage: float) -> Integers:
    """Return the indices of some rows that are singled out; empty if none are found."""
    outcome = rows.y
    if target.categories:
        outcome = np.equal.outer(rows.y, np.unique(rows.y)).astype(np.float64)
    matrix = np.column_stack([rows.x, outcome])
    matrix = matrix[:, np.ptp(matrix, axis=0) > 0]
    is_isolated = np.zeros(len(matrix), dtype=bool)
    for columns in _choose_columns(matrix, count_people(rows.people)):
        is_isolated[find_isolated_rows(columns, rows.people, min_cell, max_leverage)] = True
    return np.flatnonzero(is_isolated)


def _choose_columns(matrix: Floats, people: int) -> Iterator[Floats]:
    """Yield the sets of columns to test: all at once or, in a wide table, each with those that are most like it."""
    if _PEOPLE_PER_COLUMN * matrix.shape[1] <= people:
        yield matrix
        return
    size = min(_MAX_NEIGHBOURS, max(2, people // _PEOPLE_PER_NEIGHBOUR))
    standardized = (matrix - matrix.mean(axis=0)) / matrix.std(axis=0)
    # Copies and complements of a column add no combination, and would displace its neighbours.
    signs = np.where(standardized[0] < 0, -1, 1)
    distinct = np.unique((signs * standardized).round(4), axis=1, return_index=True)[1]
    standardized = standardized[:, distinct]
    for column in standardized.T:
        likeness = np.abs(column @ standardized)
        yield standardized[:, np.argsort(-likeness, kind="stable")[:size]]


def _replace_rows(rows: Rows, isolated: Integers) -> Rows:
    """Replace each isolated row by another one with a similar target, which then counts as that row's person."""
    sources = np.arange(len(rows.y))
    others = np.setdiff1d(sources, isolated)
    _, person, uses = np.unique(rows.people, return_inverse=True, return_counts=True)
    for row in isolated:
        distances = np.abs(rows.y[others] - rows.y[row])
        sources[row] = others[np.lexsort((uses[person[others]], distances))[0]]
        uses[person[sources[row]]] += 1
    return rows.select(sources)
