"""The views of a Cox regression's baseline hazard.

A hazard jumps at each event. A site with rules therefore sums it only up to the cuts of `time_grid` that enclose each
time, and tells the end of its follow-up only by the ends of large periods.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from quorate.statistics import Arrays, Site
from quorate.statistics.disclosure.answers.exits import Grid
from quorate.statistics.disclosure.answers.model_rows import ModelRows, ModelView
from quorate.statistics.disclosure.answers.support import Support
from quorate.statistics.disclosure.answers.time_grid import EVENT, KINDS, GridSearch
from quorate.statistics.disclosure.answers.time_tree import build_tree, find_slots
from quorate.statistics.inputs.design import Design
from quorate.statistics.suppression import CellRule
from quorate.tasks.people.counting import (
    Mask,
    count_carriers,
    count_people,
    count_people_by_cell,
    find_range,
)
from quorate.tasks.people.identities import get_people
from quorate.tasks.records import Floats, Integers, Records


class Hazards(NamedTuple):
    """The events over which a site sums its hazard for k times.

    Args:
        counts: The numbers (k,) of first events in each sum; or (2, k) for a lower and an upper bound.
        usable: The number of first events whose own risk sets are used. Later ones take the last of these.
        is_followed: Whether each time (k,) is within the site's follow-up.
        is_late: Whether the follow-up begins after time 0.
        is_shown: Whether the server may read the site's own hazard (k,).
    """

    rows: ModelRows
    counts: Integers
    usable: int
    is_followed: Mask
    is_late: bool
    is_shown: Mask


@dataclass(frozen=True)
class ExactHazardsView:
    """Hands out the events up to each time. Two studies may differ by one, which only `min_cell = 1` allows."""

    design: Design
    times: tuple[float, ...]

    def read(self, site: Site, arguments: Arrays) -> Hazards:
        rows = ModelView(self.design).read(site, arguments)
        records = rows.records
        times = np.array(self.times)
        events = np.sort(records.time[rows.y > 0])
        counts = np.searchsorted(events, times, "right")
        begin = 0.0
        end = np.inf
        if len(records):
            begin = np.nan_to_num(records.entry).min()
            end = records.time.max()
        is_followed = (begin < times) & (times <= end)
        is_small = CellRule(site.disclosure.min_cell).is_small(np.diff(counts, prepend=0))
        is_shown = is_followed & ~is_small & _shows_own_sums(site, rows)
        return Hazards(rows, counts, len(events), is_followed, begin > 0, is_shown)

    def count_support(self, site: Site, data: Hazards) -> Support:
        return Support((1,), sums_by_term=True)


@dataclass(frozen=True)
class GridHazardsView:
    """Hands out the events up to the cuts before and after each time. The search has counted the people between."""

    design: Design
    times: tuple[float, ...]
    grid: Grid

    def read(self, site: Site, arguments: Arrays) -> Hazards:
        tree = build_tree()
        rows = ModelView(self.design).read(site, arguments)
        search = self.grid.read_finished_search(site, arguments)
        events = rows.records.select(rows.y > 0)
        event_slots = find_slots(tree.times, events.time)
        slots = find_slots(tree.times, np.array(self.times))

        cuts = list_event_cuts(search)
        before, after = find_enclosing_cuts(cuts, slots)
        counts = np.searchsorted(np.sort(event_slots), cuts[[before, after]])

        # The site's own limit, which no recipe moves from one person to the next.
        size = site.disclosure.own_min_cell
        begin, end = _find_follow_up(rows.records, events.time, search, size)
        is_followed = (begin <= slots) & (slots < end)

        pieces = np.searchsorted(cuts, event_slots, "right")
        is_large = count_people_by_cell(get_people(events), pieces, len(cuts)) >= search.threshold
        is_shown = is_followed & (before == after) & is_large[before] & is_large[before + 1]
        is_shown &= _shows_own_sums(site, rows)
        return Hazards(rows, counts, int((event_slots < end).sum()), is_followed, begin > 1, is_shown)

    def count_support(self, site: Site, data: Hazards) -> Support:
        """Each sum ends with a risk set, to which extreme coefficients could leave only one person's weight."""
        rows = data.rows
        support = ModelView(self.design).count_support(site, rows)
        share = site.disclosure.max_leverage
        records = rows.records
        counts = np.unique(np.minimum(data.counts, data.usable))
        for time in np.sort(records.time[rows.y > 0])[counts[counts > 0] - 1]:
            at_risk = (records.time >= time) & ~(records.entry >= time)
            eta = rows.etas[0][at_risk]
            if share < 1 and count_carriers(get_people(records)[at_risk], np.exp(eta - eta.max()), share) == 1:
                return support._replace(people=[1])
        return support


def list_event_cuts(search: GridSearch) -> Integers:
    """Return the ascending edges at which the events of all rows are cut, with the first and the last edge."""
    cuts = search.list_cuts()
    return np.union1d([0, build_tree().slots], cuts.stop[cuts.series == EVENT])


def find_enclosing_cuts(cuts: Integers, slots: Integers) -> tuple[Integers, Integers]:
    """Return the indices (k,) of the cuts before and after the times of some slots; they are equal at a cut."""
    return np.searchsorted(cuts, slots + slots % 2, "right") - 1, np.searchsorted(cuts, slots + 1)


def _shows_own_sums(site: Site, rows: ModelRows) -> bool:
    limits = site.disclosure
    return limits.min_sites == 1 and rows.people >= limits.min_people and not limits.keeps_results


def _find_follow_up(records: Records, events: Floats, search: GridSearch, size: int) -> tuple[int, int]:
    """Return the edges between which a site follows `size` people, rounded inwards to the ends of large periods.

    It ends before the first event with fewer at risk, since the hazard's step would show their predictors.
    """
    tree = build_tree()
    if not search.is_large[EVENT, 0]:
        return 0, 0
    if not len(records):
        return 0, tree.slots
    people = get_people(records)
    entry = np.nan_to_num(records.entry, nan=-1.0)
    first, _ = find_range(entry, people, size)
    _, last = find_range(records.time, people, size)
    begin, end = find_slots(tree.times, np.array([first, last]))
    end += end % 2
    if (entry > 0).any():
        for time in np.unique(events):
            at_risk = people[(entry < time) & (time <= records.time)]
            if count_people(at_risk[: 20 * size]) < size and count_people(at_risk) < size:  # the first test is faster
                end = min(end, find_slots(tree.times, time))
                break
    is_large = search.is_large[:KINDS].any(axis=0)
    edges = np.union1d(tree.start[is_large], tree.stop[is_large])
    rounded_begin = edges[edges > begin][0] if first > 0 else 0
    return int(rounded_begin), int(edges[edges <= end][-1])
