"""Says whom a run waits for when it has too few workers for a round."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from math import inf

from quorate.programs.rounds.member import Member
from quorate.programs.rounds.messages import LONGEST_NOTICE, Call, Packet
from quorate.programs.rounds.record import Observer

_FIRST_NOTICE = 10.0  # seconds until the workers are told, so that a short reconnection goes unmentioned
_REMINDER = 60.0
_MOST_NAMED = 4


class QuorumWatch:
    """Tells the server's operator at once, and the workers if the wait lasts.

    Args:
        needed: The workers that a round needs.
        members: All workers that have connected to this server; `present` has those that still are.
    """

    def __init__(
        self, needed: int, observer: Observer, members: Mapping[int, Member], present: Mapping[int, Member]
    ) -> None:
        self._needed = needed
        self._observer = observer
        self._members = members
        self._present = present
        self._notice_due = inf

    def take_notices(self, step: int, now: float, awaited: str = "") -> list[tuple[int, Packet]]:
        """Return the packets that are due, each with its worker; `awaited` is a result of `describe_workers`."""
        active = [worker for worker, each in self._present.items() if not each.is_stalled]
        if len(active) >= self._needed and not awaited:
            self._notice_due = inf
            return []
        text = f"step {step}: waiting for other parties: {awaited}"
        if len(active) < self._needed:
            text = f"step {step}: waiting for workers; a round needs {self._needed}, and has {len(active)}"
            missing = [each for each in self._members if each not in active]
            reasons = [self.describe_workers(missing)] if missing else []
            if len(self._members) < self._needed:
                reasons.append(f"only {self._name_members()} connected since this server started")
            text += f": {'; '.join(reasons)}"
        self._observer.note_waiting(text)
        if self._notice_due == inf:
            self._notice_due = now + _FIRST_NOTICE
        if now < self._notice_due:
            return []
        self._notice_due = now + _REMINDER
        packet = Packet(Call(step=0, waiting=text[:LONGEST_NOTICE]))
        return [(worker, packet) for worker in active if self._present[worker].is_welcome]

    def _name_members(self) -> str:
        names = [f"`{self._observer.name(each)}`" for each in sorted(self._members)]
        if not 0 < len(names) <= _MOST_NAMED:
            return f"{len(names)} workers have"
        return ", ".join(names) + (" has" if len(names) == 1 else " have")

    def describe_workers(self, workers: Iterable[int]) -> str:
        """Name some workers that are waited for, beginning with those that were heard last."""
        parts = []
        for worker in sorted(set(workers) & self._members.keys(), key=lambda each: -self._members[each].heard):
            state = "sends nothing" if worker in self._present else "is not connected"
            parts.append(f"`{self._observer.name(worker)}` {state}")
        if len(parts) > _MOST_NAMED:
            parts[_MOST_NAMED:] = [f"and {len(parts) - _MOST_NAMED} more"]
        return ", ".join(parts)
