"""Coarsens the encoded columns of a table, so that none of them rests on a few people.

The gradient of an input's weight is a sum over the rows in which the input is not 0, and the gradient of the bias is
the sum over all rows. So the people in whom an input differs from its usual value can be read from an update.
Each rule makes such people look like the others: the result could also come from a table without them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from quorate.tasks.columns.derived import limit_smoothly, locate_derived
from quorate.tasks.columns.encoding import _FAR, LIMIT, Feature
from quorate.tasks.people.counting import count_people, count_people_by_cell, find_range
from quorate.tasks.records import Floats, Integers

_WEEKDAYS = Feature(name="weekday", kind="category", categories=tuple("123456"))  # Sunday has the input of "other"
_SATURATED = 0.97  # share of an input's limit; a smoothly limited number reaches it 12 scales from its center


class Rows(NamedTuple):
    """The inputs (n, d), the targets (n,) as numbers or class indices, and the person (n,) of each row."""

    x: Floats
    y: Floats
    people: Integers

    def select(self, rows: Integers) -> Rows:
        """Return a copy of some rows."""
        return Rows(self.x[rows], self.y[rows], self.people[rows])


def locate_inputs(features: Sequence[Feature]) -> list[tuple[Feature, slice]]:
    """Return each predictor with the places of its inputs; the last feature is the target."""
    found = []
    start = 0
    for feature in features[:-1]:
        found.append((feature, slice(start, start + feature.width)))
        start += feature.width
    return found


def coarsen_columns(rows: Rows, reference: Rows, features: Sequence[Feature], min_cell: int) -> Rows:
    """Return rows that have only the categories and ranges that `min_cell` people of `reference` have."""
    x = np.empty_like(rows.x)
    for feature, place in locate_inputs(features):
        coarsen = _coarsen_category if feature.kind == "category" else _coarsen_number
        x[:, place] = coarsen(rows.x[:, place], reference.x[:, place], reference.people, feature, min_cell)
    classes = features[-1].categories
    if classes:
        merged = _merge_levels(reference.y.astype(np.int64), reference.people, classes, min_cell)
        y = merged[rows.y.astype(np.int64)].astype(np.float64)
    else:
        y = rows.y.clip(*find_range(reference.y, reference.people, min_cell))
    return Rows(x, y, rows.people)


def has_common_target(rows: Rows, target: Feature, min_cell: int) -> bool:
    """Return whether a class, or a range of numbers, is frequent enough that the other rows can be counted with it."""
    if target.categories:
        counts = count_people_by_cell(rows.people, rows.y.astype(np.int64), len(target.categories))
        return bool(counts.max() >= min_cell)
    low, high = find_range(rows.y, rows.people, min_cell)
    return low <= high


def _coarsen_category(x: Floats, reference: Floats, people: Integers, feature: Feature, min_cell: int) -> Floats:
    """Return one-hot inputs in which rare categories, also "other" and "missing", are the most frequent one."""
    levels = _decode_levels(reference)
    if count_people_by_cell(people, levels, feature.width + 1).max() < min_cell:
        return np.zeros_like(x)
    merged = _merge_levels(levels, people, (*feature.categories, "(other)", "(missing)"), min_cell)
    return np.equal.outer(merged[_decode_levels(x)], np.arange(feature.width)).astype(np.float64)


def _decode_levels(one_hot: Floats) -> Integers:
    """Return the index (n,) of each row's input that is 1; the number of inputs if there is none."""
    return np.asarray(np.where(one_hot.any(axis=1), one_hot.argmax(axis=1), one_hot.shape[1]))


def _merge_levels(levels: Integers, people: Integers, names: Sequence[str], min_cell: int) -> Integers:
    """Return the level as which each level counts. Names break ties, so that the recipe's order has no effect."""
    counts = count_people_by_cell(people, levels, len(names))
    most_frequent = min(range(len(names)), key=lambda level: (-counts[level], names[level]))
    return np.where(counts >= min_cell, np.arange(len(names)), most_frequent)


def _coarsen_number(x: Floats, reference: Floats, people: Integers, feature: Feature, min_cell: int) -> Floats:
    """Return a number's inputs with clipped tails, and with the median in place of rare missing values."""
    is_known = ~_find_missing(reference, feature)
    known = reference[is_known]
    low, high = find_range(known[:, 0], people[is_known], min_cell)
    if low > high or _is_threshold(known[:, 0], feature):
        coarse = np.zeros_like(x)
        coarse[:, 1 : 1 + feature.missing] = 1
        return coarse
    is_missing = _find_missing(x, feature)
    median = known[np.argsort(known[:, 0], kind="stable")[(len(known) - 1) // 2]]
    coarse = _coarsen_known(np.where(is_missing[:, None], median, x), known, people[is_known], feature, min_cell)
    if count_people(people[~is_known]) >= min_cell:
        coarse[is_missing] = x[is_missing]
    return coarse


def _coarsen_known(x: Floats, reference: Floats, people: Integers, feature: Feature, min_cell: int) -> Floats:
    """Coarsen a number without missing values. Weekdays count as a category, and each other input as a number."""
    if feature.knots:
        x = _leave_rare_knots(x, reference, people, feature, min_cell)
        reference = _leave_rare_knots(reference, reference, people, feature, min_cell)
    weekdays = locate_derived(feature).weekdays
    coarse = np.zeros_like(x)
    for place in range(weekdays.start):
        low, high = find_range(reference[:, place], people, min_cell)
        if low <= high:
            coarse[:, place] = x[:, place].clip(low, high)
    if feature.weekday:
        coarse[:, weekdays] = _coarsen_category(x[:, weekdays], reference[:, weekdays], people, _WEEKDAYS, min_cell)
    return coarse


def _leave_rare_knots(x: Floats, reference: Floats, people: Integers, feature: Feature, min_cell: int) -> Floats:
    """Give the rows around a knot with few people the nearest value at another knot; without any, clear the ramps.

    The difference of two neighbouring ramps is a sum over the people around their common knot.
    """
    knots = np.array(feature.knots)
    borders = (knots[:-1] + knots[1:]) / 2
    if feature.limited:
        borders = limit_smoothly(torch.from_numpy(borders), LIMIT).numpy()
    cells = np.searchsorted(borders, reference[:, 0])
    is_frequent = count_people_by_cell(people, cells, len(knots)) >= min_cell
    ramps = locate_derived(feature).ramps
    moved = x.copy()
    if not is_frequent.any():
        moved[:, ramps] = 0
        return moved
    donors = reference[is_frequent[cells], : ramps.stop]
    donors = donors[np.argsort(donors[:, 0])]
    is_rare = ~is_frequent[np.searchsorted(borders, x[:, 0])]
    nearest = np.searchsorted((donors[:-1, 0] + donors[1:, 0]) / 2, x[is_rare, 0])
    moved[is_rare, : ramps.stop] = donors[nearest]
    return moved


def _find_missing(x: Floats, feature: Feature) -> NDArray[np.bool_]:
    """Return which rows lack a number. Without an indicator, they can't be told from those at the center."""
    if feature.missing:
        return np.not_equal(x[:, 1], 0)
    return np.asarray(~x.any(axis=1))


def _is_threshold(values: Floats, feature: Feature) -> bool:
    """Return whether most inputs are at their limit. Two such steps would single out the people between them."""
    limit = LIMIT if feature.limited else _FAR
    return bool(np.median(np.abs(values)) > _SATURATED * limit)
