"""Decides whether a run that has too few workers for a round can get them back."""

from __future__ import annotations

from collections.abc import Mapping
from math import inf

from quorate.programs.rounds.member import Member
from quorate.programs.rounds.method import Method

_LAST_STEPS_SECONDS = 10.0  # in which the other parties may reach the end of their loops, too
_REPLACEMENT_SECONDS = 60.0  # without `samples`, any machine may take the place of one whose loop has ended


class LostQuorum:
    """Counts the workers that train, and those that still may.

    Args:
        members: All workers that have connected to this server; `present` has those that still are.
    """

    def __init__(self, method: Method, members: Mapping[int, Member], present: Mapping[int, Member]) -> None:
        self._method = method
        self._members = members
        self._present = present
        self._size = method.workers  # the most workers that the run has had at once
        self._since = inf
        self.patience = inf
        """The seconds for which parties wait for those that may return."""

    def _count_finished(self) -> int:
        return sum(each.has_finished for each in self._members.values())

    def _may_regain(self) -> bool:
        self._size = max(self._size, len(self._present))
        return self._size - self._count_finished() >= self._method.needed_updates

    def expects_return(self) -> bool:
        """Return whether enough parties have steps left, whether they are connected or not."""
        return self._method.own_data and self._may_regain()

    def list_expected(self) -> list[int]:
        """Return the parties without which the run can't go on."""
        if self._since == inf or not self.expects_return():
            return []
        absent = [worker for worker, each in self._members.items() if worker not in self._present or each.is_stalled]
        return [each for each in absent if not self._members[each].has_finished]

    def judge(self, now: float, is_blocked: bool, is_ending: bool) -> str:
        """Return why the run has to end; "" if it goes on, or waits.

        Args:
            is_blocked: Whether a party waits for the others' gradients, so that its loop has not ended.
            is_ending: Whether only the last round is left, for which workers count whose loops have ended.
        """
        needed = self._method.needed_updates
        available = [each for each in self._present.values() if not each.is_stalled]
        if not is_ending:
            available = [each for each in available if not each.has_ended]
        if len(available) >= needed or not self._present:
            self._since = inf
            return ""
        self._since = min(self._since, now)
        waited = now - self._since
        if self._may_regain():
            if waited > self.patience and not self._waits_without_limit():
                return f"the missing workers have not returned within `timeout`, {self.patience:g} seconds"
            return ""
        grace = _LAST_STEPS_SECONDS if self._method.own_data else _REPLACEMENT_SECONDS
        if not self._method.summed or not (is_blocked or waited > grace):
            return ""
        finished = self._count_finished()
        return f"the loops of {finished} of its {self._size} workers have ended, and a masked sum needs {needed}"

    def _waits_without_limit(self) -> bool:
        """Return whether enough workers are known to have steps left, and any machine may take their places.

        A worker that has not connected to this server may have finished with the previous one, and never return.
        """
        if self._method.own_data:
            return False
        unfinished = len(self._members) - self._count_finished()
        return not self._method.summed or unfinished >= self._method.needed_updates
