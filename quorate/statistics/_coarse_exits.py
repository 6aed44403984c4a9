"""The events and censorings that a site with rules counts for Kaplan-Meier curves, in groups that no grid divides."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from quorate._disclosure.people.counting import count_people, count_sharing
from quorate._disclosure.people.grouping import coarsen_values, find_quantiles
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


def coarsen_exits(part: Integers, time: Floats, people: Integers, sizes: Sequence[int]) -> Exits:
    """Group the rows (n,) by the first of `sizes`, and then the members of those groups by the next one."""
    exits = _group_exits(part, time, people, sizes[0])
    for previous, size in pairwise(sizes):
        group = np.repeat(np.arange(len(exits.rows)), exits.rows.astype(np.int64))
        members = group * previous + np.arange(len(group)) % previous
        exits = _group_exits(exits.part[group], exits.time[group], members, size)
    return exits


def _group_exits(part: Integers, time: Floats, people: Integers, size: int) -> Exits:
    """Round each part's number of people to groups of `size`, and place these at quantiles of its coarsened times.

    Large parts are rounded, too. Otherwise the cohort's total minus that of a curve would be one site's small count.
    Rows without a valid time are left out.

    Args:
        people: The id (n,) of each row's person.
    """
    is_timed = np.isfinite(time) & (time >= 0)
    part = part[is_timed]
    people = people[is_timed]
    groups = list[tuple[int, float, int]]()
    support = list[int]()
    if count_people(people) >= size:
        coarse = coarsen_values(time[is_timed], people, size)
        support = count_sharing(people, coarse)
        for each in np.unique(part):
            is_member = part == each
            if count_people(people[is_member]) <= size / 2:
                continue
            with_status = people[part % 2 == each % 2]
            weight = round(size * len(with_status) / count_people(with_status))
            lengths = np.ones(max(round(int(is_member.sum()) / weight), 1), dtype=np.int64)
            groups += [(each, at, weight) for at in find_quantiles(coarse, people, is_member, lengths, size)]
    parts, times, rows = np.array(groups, dtype=np.float64).reshape(-1, 3).T
    return Exits(parts.astype(np.int64), times, rows, np.full(len(rows), float(size)), tuple(support))
