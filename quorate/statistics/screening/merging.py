"""Chooses the category with which a small one is counted: its host. Two large categories are never merged."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

from quorate.tasks.columns.order import UNNAMED
from quorate.tasks.records import Variable

_MAX_HOSTS = 5  # that are tried for a category, since the sites limit the number of attempts


class _Guests(NamedTuple):
    """Levels that were merged in one step, and the other hosts that would suit them, the best first."""

    levels: set[int]
    untried: list[int]


class Merges:
    """The merged levels of a predictor with categories.

    Attributes:
        levels: The level with which each level is counted, as in `Recoding.levels`.
        unlisted: The level of the categories that the schema does not list.
    """

    def __init__(self, variable: Variable) -> None:
        self.unlisted = len(variable.categories)
        self.levels = list(range(self.unlisted + 1))
        self._guests: list[_Guests] = []
        self._places: list[int] = []
        order = variable._order
        if order:
            gap = order.index(UNNAMED) if UNNAMED in order else -1
            self._places = [*map(order.index, variable.categories), gap]

    def list_members(self, host: int) -> set[int]:
        """Return the levels that are counted with a level, including itself."""
        return {level for level, each in enumerate(self.levels) if each == host}

    def merge(self, failed: Sequence[int], rare: Collection[int]) -> None:
        """Merge small levels that have failed a test.

        Args:
            rare: Those with fewer than `min_cell` people. They never get the chance to make another failed level pass,
                since the next verdict would then tell their outcomes.
        """
        if self._places:
            self._merge_ordered(failed, rare)
        else:
            self._merge_unordered(failed, rare)

    def move_guests(self, host: int) -> bool:
        """Count the levels that were merged into a level with their next host, and return whether any had one."""
        has_moved = False
        for guests in self._guests:
            while guests.untried and self.levels[min(guests.levels)] == host:
                other = self.levels[guests.untried.pop(0)]
                self._assign(guests.levels, other)
                has_moved |= other != host
        return has_moved

    def _merge_unordered(self, failed: Sequence[int], rare: Collection[int]) -> None:
        """Pool the levels as `(other)` if that can pass; otherwise count them with the first level that has passed."""
        passed = sorted(set(self.levels) - set(failed))
        listed = [level for level in failed if level != self.unlisted]
        can_pass = len(listed) > 1 and len(set(failed) - set(rare)) != 1
        if self.unlisted in passed or (can_pass and self.unlisted in failed):
            for level in listed:
                self._join(level, [self.unlisted])
            return
        for level in failed:
            self._join(level, passed or failed[:1])

    def _merge_ordered(self, failed: Sequence[int], rare: Collection[int]) -> None:
        """Count each level with a neighbour, if possible one that has failed too, which is then tested again."""
        waiting = set(failed) - {self.unlisted}
        for level in sorted(waiting, key=lambda each: (each not in rare, -self._places[each])):
            neighbours = self._list_neighbours(level)
            if level not in waiting or not neighbours:
                continue
            alike = [each for each in neighbours if each in waiting and (each in rare) == (level in rare)]
            self._join(level, alike[:1] or neighbours)
            waiting -= {level, *alike[:1]}
        if self.unlisted in failed:
            gap = self._places[self.unlisted]
            nearest = sorted(range(self.unlisted), key=lambda each: (abs(self._places[each] - gap), self._places[each]))
            self._join(self.unlisted, nearest)

    def _list_neighbours(self, level: int) -> list[int]:
        """Return the remaining levels just before and after a level."""
        kept = sorted(set(self.levels) - {self.unlisted}, key=self._places.__getitem__)
        place = kept.index(level)
        return kept[:place][-1:] + kept[place + 1 :][:1]

    def _join(self, level: int, hosts: Sequence[int]) -> None:
        """Count a level and its members with the first of some hosts, and remember the others."""
        members = self.list_members(level)
        self._guests = [each for each in self._guests if not each.levels <= members]
        self._guests.append(_Guests(members, list(hosts[1:_MAX_HOSTS])))
        self._assign(members, self.levels[hosts[0]])

    def _assign(self, levels: Collection[int], host: int) -> None:
        for level in levels:
            self.levels[level] = host
