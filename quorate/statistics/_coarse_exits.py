"""The events and censorings that a site with rules counts for Kaplan-Meier curves, in groups that no grid divides."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from quorate.statistics._coarsening import coarsen_values, count_distinct, count_sharing, find_quantiles
from quorate.tasks.records import Floats, Integers


class Exits(NamedTuple):
    """Rows, or groups of rows, whose follow-up ends.

    Args:
        part: Twice the index (n,) of the curve, plus 1 for an event.
        time: The times (n,) of the event or censoring.
        rows: The number (n,) of rows that each entry stands for.
        people: The number (n,) of people that each entry stands for.
        support: The number of people who share each of the times from which those of groups are chosen.
    """

    part: Integers
    time: Floats
    rows: Floats
    people: Floats
    support: tuple[int, ...] = ()


def coarsen_exits(part: Integers, time: Floats, people: Integers, size: int) -> Exits:
    """Round each part's number of people to groups of `size`, and place these at quantiles of its coarsened times.

    Large parts are rounded, too. Otherwise the cohort's total minus that of a curve would be one site's small count.
    Rows without a valid time are left out.

    Args:
        people: The id (n,) of each row's person.
    """
    is_timed = np.isfinite(time) & (time >= 0)
    groups = list[tuple[int, float, int]]()
    support = list[int]()
    for status in (0, 1):
        pool = is_timed & (part % 2 == status)
        if count_distinct(people[pool]) < size:
            pool = is_timed
        if count_distinct(people[pool]) < size:
            continue
        coarse = coarsen_values(time[pool], people[pool], size)
        support += count_sharing(people[pool], coarse)
        weight = round(size * len(coarse) / count_distinct(people[pool]))
        for each in np.unique(part[part % 2 == status]):
            is_member = part[pool] == each
            count = round(int(is_member.sum()) / weight)
            if count and count_distinct(people[pool][is_member]) > size / 2:
                times = find_quantiles(coarse, people[pool], is_member, np.ones(count, dtype=np.int64), size)
                groups += [(each, at, weight) for at in times]
    parts, times, rows = np.array(groups, dtype=np.float64).reshape(-1, 3).T
    return Exits(parts.astype(np.int64), times, rows, np.full(len(rows), float(size)), tuple(support))
