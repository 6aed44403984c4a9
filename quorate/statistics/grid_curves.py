"""Kaplan-Meier curves of sites with rules. A value is shown where the counts on their grid determine it closely."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from quorate.statistics.advice import name_setting
from quorate.statistics.curve_bounds import (
    TOLERANCE,
    Bounds,
    add_interval,
    add_time_zero,
    bound_survival,
    describe_withheld,
    estimate_survival,
    format_times,
)
from quorate.statistics.disclosure.answers.time_grid import CENSORED, ENTERED, EVENT, GridSearch
from quorate.statistics.disclosure.answers.time_tree import build_tree, find_slots
from quorate.statistics.grid_counts import CountedGrid
from quorate.statistics.results import SurvivalCurve
from quorate.statistics.suppression import Mask
from quorate.tasks.records import Floats, Schema

_DEFAULT_TIMES = 60


def describe_method(counted: CountedGrid) -> str:
    """Return the note on how the curves were computed."""
    threshold = max(each.threshold for each in counted.searches)
    return (
        f"Sites with rules count events and censorings only in periods with at least {threshold} people. Each value is"
        f" within {TOLERANCE} of the pooled rows' estimate; intervals don't include this error. Numbers at risk count"
        " the rows that are still followed after each time, and are exact or withheld."
    )


def build_curve(label: str, counted: CountedGrid, curve: int, listed: Sequence[float], schema: Schema) -> SurvivalCurve:
    """Return a curve from time 0 on.

    Args:
        curve: 0 for all rows, or 1 plus the index of a category.
        listed: The recipe's `times`.
    """
    before = Bounds(counted.before.lower[curve], counted.before.upper[curve])
    default = _choose_times(counted.searches)
    times = np.array([each for each in listed if each > 0]) if listed else default
    is_shown = _find_shown(before, times)

    remedy = "Include more people"
    if curve:
        remedy += ", or choose `curves_by` with fewer and larger groups"
    if len(counted.searches) > 1:
        remedy += ", or set `secure_aggregation = true` in [privacy], with which sites count together"
    remedy += "."
    possible = default[_find_shown(before, default)]
    if listed and len(possible):
        nearest = np.unique(possible[np.abs(times[~is_shown, None] - possible).argmin(axis=1)])
        nearest = np.setdiff1d(nearest, times[is_shown])
        if len(nearest):
            remedy = f"Try {format_times(nearest)} as {name_setting(schema, 'times')}, which are the nearest possible."
    note = " ".join(describe_withheld(times[~is_shown], remedy))
    if not is_shown.any():
        note = note or f"There are too few events for a curve. {remedy}"
        return SurvivalCurve(label=label, times=(), survival=(), at_risk=(), note=note, omission=note)

    times = np.append(0.0, times[is_shown])
    slots = find_slots(build_tree().times, times)
    survival, variance = estimate_survival(_interpolate_counts(before))
    bounds = bound_survival(before, slots)
    values = bounds.clip(_read_at(survival, times).clip(*bounds))
    first, *estimates = map(add_interval, values, _read_at(variance, times))
    later = SurvivalCurve(
        label=label,
        times=tuple(times[1:].tolist()),
        survival=tuple(estimates),
        at_risk=tuple(_count_at_risk(before, each + each % 2, each + 1) for each in slots[1:]),
        note=note,
        omission=note,
        at_start=_count_at_risk(before, 1, 1),
    )
    # Most tables have no event at time 0, so a value below 1 would mislead unless some are certain.
    has_drop = bounds.is_narrow[0] and bounds.upper[0] < 1
    return add_time_zero(later, first if has_drop else None, bounds.lower[0])


def _choose_times(searches: Sequence[GridSearch]) -> Floats:
    """Return the ends of the longest periods with many events or censorings."""
    tree = build_tree()
    is_large = np.any([each.is_large[[CENSORED, EVENT]] for each in searches], axis=(0, 1))
    is_large &= tree.stop % 2 == 0
    # The periods that only lead to time 0 would fill the curve with tiny times.
    if is_large[tree.stop == 2].any():
        is_large &= tree.start > 1
    ends = tree.times[tree.stop[is_large] // 2 - 1]
    starts = tree.times[np.maximum(tree.start[is_large] // 2 - 1, 0)]
    by_length = dict.fromkeys(ends[np.argsort(starts - ends, kind="stable")])
    return np.sort(list(by_length)[:_DEFAULT_TIMES])


def _find_shown(before: Bounds, times: Floats) -> Mask:
    """Return for each time (k,) whether the bounds of the estimate are narrow and somebody is followed that long."""
    slots = find_slots(build_tree().times, times)
    bounds = bound_survival(before, slots)
    lower, upper = (each[[CENSORED, EVENT]] for each in before)
    reached = slots + 1 - slots % 2
    is_followed = (lower[:, -1:] > upper[:, reached]).any(axis=0) & (before.lower[ENTERED, slots] > 0)
    is_followed |= before.lower[ENTERED, slots] > upper[:, reached].sum(axis=0)
    return np.asarray(bounds.is_narrow & is_followed)


def _interpolate_counts(before: Bounds) -> Floats:
    """Return plausible counts (KINDS, edges), which grow evenly between the times at which their bounds change."""
    times = np.pad(build_tree().times.repeat(2), 1, mode="edge")
    estimates = (before.lower + before.upper) / 2
    for lower, upper, middle in zip(*before, estimates, strict=True):
        is_known = (np.diff(lower, prepend=-1) > 0) | (np.diff(upper, append=np.inf) > 0)
        middle[~is_known] = np.interp(times[~is_known], times[is_known], middle[is_known])
    return np.maximum.accumulate(estimates.clip(*before), axis=1)


def _read_at(after_slots: Floats, times: Floats) -> Floats:
    """Interpolate the values after each slot at some times."""
    return np.interp(times, build_tree().times.repeat(2), after_slots[:-1])


def _count_at_risk(before: Bounds, first: int, last: int) -> int | None:
    """Return the number of rows that are followed between two edges; None unless it is known exactly."""
    counts = before.lower[:, first]
    if (counts != before.upper[:, last]).any():
        return None
    return int(counts[ENTERED] - counts[CENSORED] - counts[EVENT])
