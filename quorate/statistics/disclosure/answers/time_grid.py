"""The search for the times at which sites with rules count exactly. Server and sites follow it from its verdicts.

A series is the censorings, events or entries of all rows, or of one group. A period of the fixed tree is large if
`min_cell` people of a series are in it. The search tells only which periods are large. A test within a small period
fails anyway, so several levels of the tree are tested at once.

A series is cut where both halves of a period are large. A large period then lies between any two cuts, and the cuts of
a group, of fewer rows, or of a higher `min_cell` are among those of all rows.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np

from quorate.statistics.disclosure.answers.time_tree import build_tree
from quorate.tasks.people.counting import Mask
from quorate.tasks.records import Floats, Integers

CENSORED, EVENT, ENTERED = range(3)
KINDS = 3

MAX_ROUNDS = 12
STEPS = 5
"""The count for which a test has room in a message. Tests with a higher threshold take twice the room."""
MIN_CELLS = (*range(1, 31), *range(35, 101, 5), 200, 500, 1000, 1_000_000)
"""The values to which the strictest rule `min_cell` is rounded up."""
REPEATS = (1, 2, 4, 8, math.inf)
"""The values to which the largest number of one person's rows in a series is rounded up."""

_LEVELS = 5  # of the tree, which one round tests


class Periods(NamedTuple):
    """Periods (m,) of some series. The index of a series is `KINDS` times its curve plus its kind."""

    series: Integers
    start: Integers
    stop: Integers


def count_capacity(groups: int) -> int:
    """Return the largest number of tests in a round, and of cuts."""
    return min(256 * (groups + 2), 2048) + groups


class GridSearch:
    """The state of a search. Curve 0 has all rows, and the groups follow.

    The first round finds the sites' limits, the next ones descend the tree, and the last one tests gaps.

    Args:
        min_cell: The strictest limit of recipe and sites.

    Attributes:
        verdicts: The verdicts (rounds, capacity) so far: 1 for a test that passed, -1 if it failed, and otherwise 0.
        threshold: The number of people in a large period.
        repeats: The largest number (KINDS,) of one person's rows in a series.
        is_large: The periods (series, m) of the tree that are known to be large.
        pending: The next tests after the first round.
        tested: The tests of each round after the first, with their verdicts.
    """

    def __init__(self, groups: int, has_entries: bool, min_cell: int) -> None:
        self.groups = groups
        self.has_entries = has_entries
        self.rounds = 0
        self.verdicts = np.zeros((MAX_ROUNDS, count_capacity(groups)))
        self.threshold = min_cell
        self.repeats = np.full(KINDS, math.inf)
        self.is_present = np.ones(groups + 1, dtype=bool)
        self.is_large = np.zeros((KINDS * (groups + 1), len(build_tree().start)), dtype=bool)
        self.pending = _list_periods([])
        self.tested = list[tuple[Periods, Mask]]()
        self._is_untested = np.ones_like(self.is_large)
        self._nodes: Integers | None = None

    @property
    def unit(self) -> int:
        """The number of people to whose multiples sites round down in sealed tests."""
        return math.ceil(self.threshold / (2 * STEPS))

    @property
    def steps(self) -> int:
        """The threshold of the next round's tests, in units."""
        return math.ceil(self.threshold / self.unit) if self.rounds else 1

    def count_tests(self) -> int:
        """Return the number of tests in the next round; 0 if the search has ended."""
        if self.rounds:
            return len(self.pending.series)
        return len(MIN_CELLS) - 1 + KINDS * (len(REPEATS) - 1) + self.groups

    def replay(self, verdicts: Floats) -> None:
        """Follow the `verdicts` of another party's search."""
        for of_round in verdicts:
            if self.count_tests() and of_round.any():
                self.advance(of_round[: self.count_tests()] > 0)

    def advance(self, has_passed: Mask) -> None:
        """Take the verdicts of a round, and choose the next tests."""
        self.verdicts[self.rounds, : len(has_passed)] = np.where(has_passed, 1, -1)
        self.rounds += 1
        if self.rounds == 1:
            self._set_limits(has_passed)
        else:
            self.tested.append((self.pending, has_passed))
            if self._nodes is None:
                self.pending = _list_periods([])
                return
            self.is_large[self.pending.series, self._nodes] = has_passed
            self._is_untested[self.pending.series, self._nodes] = False

        tree = build_tree()
        capacity = count_capacity(self.groups) // math.ceil(self.steps / STEPS)
        nodes, series = self._list_next_nodes()[:capacity].T
        if len(nodes) and self.rounds < MAX_ROUNDS - 1:
            self._nodes = nodes
            self.pending = Periods(series, tree.start[nodes], tree.stop[nodes])
        else:
            self._nodes = None
            self.pending = _list_periods(self._list_gaps()[:capacity])

    def list_cuts(self) -> Periods:
        """Return the periods whose rows are counted. Each lasts from the start to a cut, or is a whole series."""
        tree = build_tree()
        is_large = self.is_large.reshape(self.groups + 1, KINDS, -1)
        divided = np.flatnonzero(tree.left)
        left = tree.left[divided]
        has_total = is_large[:, :, :1].copy()
        # The rows minus the events are the censorings.
        has_total[:, [CENSORED, EVENT]] = has_total.all(axis=1, keepdims=True)
        is_cut = np.concatenate([has_total, is_large[:, :, left] & is_large[:, :, left + 1]], axis=2)

        # All rows minus the groups with a cut are the groups without. So the last group with the cut stays with these.
        of_groups = is_cut[1:]
        is_partial = ~of_groups[self.is_present[1:]].all(axis=0)
        is_last = of_groups.cumsum(axis=0) == of_groups.sum(axis=0)
        of_groups &= ~(is_partial & is_last)

        places, series = np.argwhere(is_cut.reshape(len(self.is_large), -1).T)[: count_capacity(self.groups)].T
        return Periods(series, np.zeros_like(series), np.append(tree.slots, tree.stop[left])[places])

    def _set_limits(self, has_passed: Mask) -> None:
        """Read the verdicts on `encode_limits`, each of which passes if any site says so."""
        above, repeats, present = np.split(has_passed, [len(MIN_CELLS) - 1, len(has_passed) - self.groups])
        of_rules = MIN_CELLS[above.sum()]
        # Verdicts for 5, 6 and 7 people in three studies would give the exact count of each large period.
        self.threshold = of_rules * math.ceil(self.threshold / of_rules)
        self.repeats = np.array(REPEATS)[repeats.reshape(KINDS, -1).sum(axis=1)]
        self.is_present[1:] = present
        self._is_untested[~self.is_present.repeat(KINDS)] = False
        if not self.has_entries:
            self._is_untested[ENTERED::KINDS, 1:] = False

    def _list_next_nodes(self) -> Integers:
        """Return the node and the series (m, 2) of the untested periods in the next levels below large ones."""
        tree = build_tree()
        is_ready = self._is_untested & (self.is_large[:, tree.after] | (tree.after == 0))
        is_next = np.zeros_like(is_ready)
        is_next[:, 0] = is_ready[:, 0]
        for _ in range(_LEVELS):
            is_next |= is_ready & (self.is_large | is_next)[:, tree.parent]
        return np.argwhere(is_next.T)

    def _list_gaps(self) -> list[tuple[int, int, int]]:
        """Return the gaps before and after the shortest large periods of censorings and entries.

        If all follow-up ends on one day, many small periods precede it, whose people would add up in the bounds.
        """
        tree = build_tree()
        has_large_half = (tree.left > 0) & (self.is_large[:, tree.left] | self.is_large[:, tree.left + 1])
        gaps = []
        for series, is_shortest in enumerate(self.is_large & ~has_large_half):
            if series % KINDS != EVENT and is_shortest.any():
                starts = [0, *np.sort(tree.stop[is_shortest])]
                stops = [*np.sort(tree.start[is_shortest]), tree.slots]
                gaps += [(series, start, stop) for start, stop in zip(starts, stops, strict=True) if start < stop]
        return gaps


def encode_limits(own_min_cell: int, repeats: Floats, is_present: Mask) -> Mask:
    """Return what a site says in the tests of the first round."""
    is_stricter = own_min_cell > np.array(MIN_CELLS[:-1])
    has_more_rows = repeats[:, None] > np.array(REPEATS[:-1])
    return np.concatenate([is_stricter, has_more_rows.ravel(), is_present])


def _list_periods(periods: list[tuple[int, int, int]]) -> Periods:
    return Periods(*np.array(periods, dtype=np.int64).reshape(-1, 3).T)
