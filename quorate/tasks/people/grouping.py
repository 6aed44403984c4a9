"""Microaggregation: a site with rules replaces its people's values by those of groups before it counts them.

The groups don't depend on a query. Any two bins, thresholds or grids therefore differ by whole groups. There are two
steps:

1. `coarsen_values` ignores the outcome. Afterwards, each value is shared by `min_cell` people.
2. `coarsen_by_class` describes each class by a few quantiles of these values. It doesn't tell who is in a group: a
   person with any value can have either outcome.

Groups get medians. A mean would reveal an extreme member, and the exact counts of a model with few distinct values.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from quorate.tasks.people.counting import count_people, find_first_rows
from quorate.tasks.records import Floats, Integers

_MAX_VALUES = 2000  # that a large site keeps apart


def raise_group_size(of_rules: int, of_recipe: int) -> int:
    """Return the size of a site's groups, given both values of `min_cell`: the next multiple of the site's own.

    In steps of one, recipes could search for an exact count.
    """
    return of_rules * math.ceil(of_recipe / of_rules)


def order_group_sizes(of_rules: int, of_recipe: int) -> tuple[int, ...]:
    """Return the sizes above 1 by which a site with rules coarsens, one after the other.

    A larger size is applied to the result of the site's own. Groups of the true rows could differ by one person.
    """
    return tuple(sorted({of_rules, raise_group_size(of_rules, of_recipe)} - {1}))


def round_rows(people: Integers, sizes: Sequence[int]) -> int:
    """Return the number of rows (n,), rounded down to whole groups; 0 if their people are fewer than one group."""
    size = max(sizes, default=1)
    if size > 1 and count_people(people) < size:
        return 0
    return len(people) - len(people) % size


def coarsen_values(values: Floats, people: Integers, size: int, chance: np.random.Generator | None = None) -> Floats:
    """Replace finite values (n,) by the rounded median of at least `size` neighbours; equal values stay together.

    Args:
        people: The id (n,) of each row's person. There must be at least `size` different ones.
        chance: Makes groups up to twice as large, so that their number does not count the people.
    """
    order = np.argsort(values, kind="stable")
    bounds = _cut_groups(people[order], max(size, count_people(people) // _MAX_VALUES), values[order], chance)
    groups = np.split(order, bounds[1:-1])
    medians = np.array([_find_median(values[rows], people[rows]) for rows in groups])
    gaps = np.diff(medians, prepend=-np.inf, append=np.inf)
    coarse = np.empty(len(values))
    for rows, median, gap in zip(groups, medians, np.minimum(gaps[:-1], gaps[1:]), strict=True):
        distances = np.abs(values[rows] - median)
        if count_people(people[rows][distances == 0]) >= size:
            coarse[rows] = median
            continue
        others = np.sort(distances[distances > 0])
        width = min(others[(len(others) - 1) // 2], gap)
        step = 2.0 ** math.floor(math.log2(width))
        coarse[rows] = (median // step + 0.5) * step
    return coarse


def coarsen_by_class(classes: Floats, values: Floats, people: Integers, size: int) -> tuple[Floats, Floats]:
    """Return classes and values (n,) of which each combination is shared by at least `size` people.

    The size of each class is rounded to whole groups, so a class that one person has vanishes. The arguments are like
    those of `coarsen_values`.
    """
    values = coarsen_values(values, people, size)
    order = np.lexsort((values, classes))
    bounds = _cut_groups(people[order], size)
    lengths = np.diff(bounds)
    group_classes = classes[order[bounds[:-1]]]
    for mixed in np.flatnonzero(group_classes != classes[order[bounds[1:] - 1]]):
        rows = order[bounds[mixed] : bounds[mixed + 1]]
        group_classes[mixed] = _find_median(classes[rows], people[rows])
    group_values = np.empty(len(lengths))
    for each in np.unique(group_classes):
        chosen = group_classes == each
        group_values[chosen] = find_quantiles(values, people, classes == each, lengths[chosen], size)
    group = np.repeat(np.arange(len(lengths)), lengths)[np.argsort(order)]
    return group_classes[group], group_values[group]


def find_quantiles(values: Floats, people: Integers, is_member: np.ndarray, lengths: Integers, size: int) -> Floats:
    """Return the medians (g,) of consecutive parts of the members' sorted values.

    If the members are fewer than `size` people, all values (n,) stand in for theirs.

    Args:
        is_member: The mask (n,) of the members' rows.
        lengths: The relative sizes (g,) of the parts.
    """
    if count_people(people[is_member]) >= size:
        values = values[is_member]
        people = people[is_member]
    order = np.argsort(values, kind="stable")
    shares = (np.cumsum(lengths) - lengths / 2) / lengths.sum()
    # The ends are counted in people, of whom one may have many extreme rows.
    lowest = find_first_rows(people[order])[(size - 1) // 2]
    highest = len(order) - 1 - find_first_rows(people[order[::-1]])[(size - 1) // 2]
    ranks = np.rint(shares * len(order) - 0.5).astype(np.int64)
    return np.asarray(values[order[ranks.clip(lowest, highest)]])


def coarsen_accuracy(accuracy: float, count: int, size: int) -> float:
    """Return the middle of an accuracy's range, which spans `size` of `count` predictions.

    Ranges begin at the nearer end, so that no error and one error look alike, as do no hit and one hit.
    """
    if size < 2 or not 0 <= accuracy <= 1:
        return accuracy
    rarer = round(min(accuracy, 1 - accuracy) * count)
    share = min((rarer // size + 0.5) * size / count, 0.5)
    return share if accuracy < 0.5 else 1 - share


def _find_median(ascending: Floats, people: Integers) -> float:
    """Return the middle one of some values, where all rows of a person together count once."""
    _, person, rows = np.unique(people, return_inverse=True, return_counts=True)
    below = np.cumsum(1 / rows[person])
    return float(ascending[np.searchsorted(below, below[-1] / 2)])


def _cut_groups(
    people: Integers,
    size: int,
    ascending: Floats | None = None,
    chance: np.random.Generator | None = None,
) -> Integers:
    """Return the bounds (g + 1,) of consecutive groups of rows with at least `size` people each.

    Args:
        ascending: The rows' values (n,), if equal ones must stay together.
    """
    rows = len(people)
    may_end = np.ones(rows, dtype=bool)
    if ascending is not None:
        may_end[:-1] = np.diff(ascending) > 0
    if chance is None and may_end.all() and count_people(people) == rows:
        count = rows // size
        return (np.arange(count + 1) * rows + count // 2) // count
    further = np.zeros(rows, dtype=np.int64) if chance is None else chance.integers(size, size=rows)
    bounds = [0]
    members = set[int]()
    for row, person in enumerate(people.tolist()):
        if person >= 0:
            members.add(person)
        start = bounds[-1]
        if len(members) < size or not may_end[row]:
            continue
        has_one_value = ascending is not None and ascending[start] == ascending[row]
        if has_one_value or len(members) >= size + further[start]:
            bounds.append(row + 1)
            members.clear()
    if len(members) < size:  # the rest joins the last group
        bounds.pop()
    return np.array([*bounds, rows])
