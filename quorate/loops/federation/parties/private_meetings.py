"""The meetings of parties with `privacy`. A roll is called only when none of its steps would be paid for in vain."""

from __future__ import annotations

from typing import Any

from quorate.loops.federation.parties.adder import Received
from quorate.loops.federation.parties.meetings import Group, Meetings
from quorate.loops.federation.questions import Waiting
from quorate.programs.rounds.messages import Standing


def _get_standing(received: Received) -> Standing:
    return received.term.standing or Standing()


def _get_time(received: Received) -> int:
    return (received.term.position or (0, 0))[0]


class PrivateMeetings(Meetings):
    """All parties of a roll are at the same step of their loops, have the same weights, and know who can pay."""

    is_intact = False
    """Whether a roll makes steps, so that the next round brings these to the server."""
    is_held = False
    """Whether the server is about to replace its model."""
    _payers: frozenset[int] = frozenset()

    @property
    def is_adding(self) -> bool:
        """Whether a sum is being opened."""
        return self._task is not None

    def leave(self, worker: int, now: float) -> None:
        """Also note that the roll may lack a party for its next round."""
        super().leave(worker, now)
        self.is_intact &= worker not in self.roll

    def end_roll(self) -> None:
        """Also drop all terms, since each party gets a new welcome. The next roll waits for the same parties."""
        roll = self.roll
        super().end_roll()
        self.roll = roll
        self.is_intact = False
        for worker in list(self._following):
            self._drop_terms(worker)

    def _choose_task(self, now: float) -> Waiting[None] | None:
        return None if self.is_held else super()._choose_task(now)

    def _choose_roll(self, group: Group) -> Waiting[None] | None:
        time = max(self._host.record.scripts.clock, *map(_get_time, group.values()))
        behind = {worker: each for worker, each in group.items() if _get_time(each) < time}
        if behind:
            self.roll |= group.keys()  # the others wait for them
            return self._reply(self._take(behind), is_skipped=True, clock=time - 1)
        if len({_get_standing(each).model for each in group.values()}) == 1:
            return self._call_roll(self._take(group))
        self.is_intact = False
        if self._host.lacks_paid_steps:
            return None
        return self._reply(self._take(group), repeats=True)

    def _describe_roll(self, group: Group) -> dict[str, Any]:
        self.is_intact = True
        self._payers = frozenset(worker for worker, each in group.items() if _get_standing(each).can_pay)
        further = sum(_get_standing(group[each]).further_people for each in self._payers)
        return {"payers": len(self._payers), "further_people": further}

    def _has_other_payers(self, group: Group) -> bool:
        return self._payers != {worker for worker, each in group.items() if _get_standing(each).can_pay}
