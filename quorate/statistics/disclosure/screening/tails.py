"""Tests whether one person lies far beyond the people of all sites, in a predictor or in the number of their rows.

The sums of a fit at several coefficients give higher moments of a predictor within each category. If she is 97 and
nobody else is over 80, she makes up nearly all of the fourth moment of the age, although her leverage is low. Sums for
robust errors grow with the square of a person's rows in the same way.

Each tail has one test for each point of a grid, which counts the sites that have somebody at or beyond that point. A
site whose outermost person has no neighbour requires one test: that another site has one. The sites shuffle the grid,
so that the server learns that a tail has failed, but not where.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from quorate.privacy.threshold_tests import Counts
from quorate.statistics.disclosure.screening.scope import TAIL_POINTS, Scope
from quorate.statistics.inputs.recoding import RecodedSite, count_ends
from quorate.tasks.formula.terms import COMPARISONS
from quorate.tasks.people.counting import Mask, count_own_rows, count_people, find_range
from quorate.tasks.people.identities import get_people
from quorate.tasks.readers.tables import normalize_name
from quorate.tasks.records import Floats, Integers, Records

MAX_GAP = 0.2
"""The largest distance to the next person, as a share of the distance to the other end of the site's values."""

_DISTANCES = np.sinh(np.linspace(0, 5, TAIL_POINTS - 1))  # from the center, in units of the scale
_ROW_COUNTS = np.asarray(1.15 ** np.arange(TAIL_POINTS - 1), dtype=np.float64)
_SCALES: dict[str, Callable[[Floats], Floats]] = {
    "log": np.log,
    "log2": np.log,
    "log10": np.log,
    "log1p": np.log1p,
    "sqrt": np.sqrt,
}


class _Tail(NamedTuple):
    """One end of a column, with the sign that makes it the upper end.

    Args:
        read: Returns the value (n,) of each row.
        find_reach: Returns the value that a neighbour of the outermost person must reach, given values and people.
    """

    grid: Floats
    read: Callable[[Records], Floats]
    find_reach: Callable[[Floats, Integers], float]


class _Gap(NamedTuple):
    """The value of a person without a neighbour, and the value that a neighbour must reach."""

    outermost: float
    reach: float


def count_tails(scope: Scope, site: RecodedSite, rows: Records, table: Records) -> Counts:
    """Return a site's part of the tests (2 p + 1, TAIL_POINTS), in the order of `count_ends`."""
    counts = np.zeros((count_ends(scope.schema), TAIL_POINTS), dtype=np.int64)
    is_required = np.zeros(counts.shape, dtype=bool)
    is_guarded = site.disclosure.max_leverage < 1 and site.disclosure.min_pair > 1
    has_repeats = scope.schema.has_groups or count_people(get_people(table)) < len(table)
    has_clusters = scope.design is not None and (has_repeats or bool(scope.design.settings.robust))
    with np.errstate(all="ignore"):  # grids and excluded rows may be outside a logarithm's domain
        for index, tail in _list_tails(scope, site).items():
            # The whole table comes first, or the verdict would tell whether a filter keeps the person.
            gap = _find_gap(tail, table) or _find_gap(tail, rows)
            counts[index, :-1] = _mark_reached(tail.grid, tail.read(rows), gap)
            if gap is not None and is_guarded and (has_clusters or _has_higher_moments(scope, index // 2)):
                point = np.append(tail.grid >= gap.reach, True).argmax()
                counts[index, point] = point < len(tail.grid)  # beyond the grid, nobody is a neighbour
                is_required[index, point] = True
    return Counts(counts, 2, is_required)


def _has_higher_moments(scope: Scope, predictor: int) -> bool:
    """Return whether sums without clusters hold more of a predictor than the products that `isolation` tests."""
    if scope.classes or scope.has_table_by_group:  # the cohort's table has squares by category
        return True
    if scope.design is None:
        return False
    if scope.design.family != "linear" or scope.plan_matrix is not None:  # a plan allows any family
        return True
    matrix = scope.design._matrix
    if matrix is None:
        return False
    by_term = [set(matrix.list_predictors(term)) for term in matrix.formula.terms]
    return any(predictor in each and len(each) > 1 for each in by_term)


def _mark_reached(grid: Floats, values: Floats, gap: _Gap | None) -> Mask:
    """Return the points of a grid at which a site's values (n,) offer a neighbour to other sites."""
    is_reached: Mask = grid <= values.max(initial=-np.inf)
    if gap is None:
        return is_reached
    # A far person is nobody's neighbour. Otherwise, the number of failed tests would tell whether a filter keeps them.
    is_near = grid >= gap.reach - (gap.outermost - gap.reach)
    by_others = grid <= values[values < gap.reach].max(initial=-np.inf)
    return np.asarray(by_others | (is_reached & is_near))


def _find_gap(tail: _Tail, records: Records) -> _Gap | None:
    """Return the gap next to the outermost person; None if the records have a neighbour."""
    values = tail.read(records)
    people = get_people(records)[np.isfinite(values)]
    values = values[np.isfinite(values)]
    if count_people(people) < 2:
        return None
    reach = tail.find_reach(values, people)
    if count_people(people[values >= reach]) > 1:
        return None
    return _Gap(float(values.max()), reach)


def _list_tails(scope: Scope, site: RecodedSite) -> dict[int, _Tail]:
    """Return the tails that need a test, by their index."""
    # Open counts would show each site's extremes; its rules allow `site_sums`.
    if site.get_participant is None or site.recoding.has_true_values:
        return {}
    schema = scope.schema
    plan = None if schema._planned is None else schema._planned.plan
    exact = set() if plan is None else set(map(normalize_name, plan.exact_extremes))
    tails = {}
    for index, variable in enumerate(schema.predictors):
        if variable.categories or site.recoding.is_dropped(index) or normalize_name(variable.name) in exact:
            continue
        rescale = _choose_scale(scope, index)
        for side, sign in enumerate((-1, 1)):
            grid = variable.center + sign * variable.scale * _DISTANCES
            tails[2 * index + side] = _build_tail(index, sign, grid, rescale)
    if scope.design is not None and (plan is None or normalize_name(plan.person) not in exact):
        tails[2 * len(schema.predictors)] = _Tail(_ROW_COUNTS, _read_row_counts, _find_reach_of_rows)
    return tails


def _build_tail(predictor: int, sign: int, grid: Floats, rescale: Callable[[Floats], Floats]) -> _Tail:
    return _Tail(sign * rescale(grid), lambda records: sign * rescale(records.values[:, predictor]), _find_reach)


def _choose_scale(scope: Scope, predictor: int) -> Callable[[Floats], Floats]:
    """Return the one function of `_SCALES` through which a predictor enters the model; otherwise the identity."""
    matrix = None if scope.design is None else scope.design._matrix
    if matrix is None:
        return np.positive
    found: set[tuple[Callable[[Floats], Floats], float]] = set()
    whole = scope.plan_matrix or matrix
    for atom in (*matrix.formula.atoms, *whole.formula.atoms):
        expression = atom.expression
        has_ranges = expression.operation in COMPARISONS or (atom.spline is not None and atom.spline.is_cut)
        if has_ranges or predictor not in whole.list_predictors([atom]):
            continue
        if expression.operation not in _SCALES:
            return np.positive
        argument = expression.operands[0]
        variable, shift = argument.split_constant() if argument.operation == "Add" else (argument, 0.0)
        if not variable.column:
            return np.positive
        found.add((_SCALES[expression.operation], shift or 0.0))
    if len(found) != 1:
        return np.positive
    function, added = found.pop()
    return lambda values: function(values + added)


def _find_reach(values: Floats, people: Integers) -> float:
    lowest, _ = find_range(values, people, 2)
    if len(np.unique(values)) <= 2:  # these are tested as categories
        return lowest
    return float(values.max() - MAX_GAP * (values.max() - lowest))


def _read_row_counts(records: Records) -> Floats:
    return count_own_rows(get_people(records)).astype(np.float64)


def _find_reach_of_rows(counts: Floats, people: Integers) -> float:
    """Return a number just above half of the largest count."""
    return float(counts.max() + 0.5) / 2
