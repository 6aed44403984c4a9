"""Brings the processes of a group to one place in their script, although they may have made different numbers of steps.

A script for one machine may skip a batch, leave its loop, or run out of data, and each process does that on its own.
A process that arrives early passes the steps that the others still make, without a gradient, as in DDP's `join()`.
Unlike there, nobody announces its steps in advance, so a run in which all make the same steps pays nothing. The early
process reads from the others' heartbeats how far they are.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from quorate.engines.processes.node import ProcessNode

_END = (sys.maxsize, 1)  # the place after all others


class Arrival(NamedTuple):
    """What a process tells the others when it arrives at a place.

    Args:
        reason: What the script does there.
        steps: The steps that each optimizer has made, with those that were passed at earlier places.
        waits: Whether it waits for the others.
        notes: JSON values.
    """

    reason: str
    steps: list[int]
    waits: bool
    notes: Mapping[str, Any]


class Meeting(NamedTuple):
    """The outcome of a wait.

    Args:
        arrivals: By rank. A process that has gone past the place is missing.
        is_complete: Whether all have come for the same reason, and wait. All of them then get this same result.
        has_given_up: Whether the others went on for more steps than this process was willing to pass.
    """

    arrivals: Mapping[int, Arrival]
    is_complete: bool
    has_given_up: bool = False

    @property
    def leader(self) -> int:
        """The first rank that has made the most steps."""
        return max(sorted(self.arrivals), key=lambda rank: sum(self.arrivals[rank].steps))

    @property
    def is_even(self) -> bool:
        """Whether all that have come had made the same steps."""
        return len({tuple(each.steps) for each in self.arrivals.values()}) == 1


class Attendance:
    """One process's places. A place is a section of the script, such as a pass, and the count of a call within it.

    Args:
        name: A number that is equal on all processes, and that no other loop has.
        count_steps: Returns the steps of each optimizer. The thread of the heartbeats calls it, too.
        pass_step: Passes a step of the optimizer with a number.
    """

    def __init__(
        self, node: ProcessNode, name: int, count_steps: Callable[[], list[int]], pass_step: Callable[[int], None]
    ) -> None:
        self._node = node
        self._name = name
        self._count_steps = count_steps
        self._pass_step = pass_step
        self._place = (0, 0)
        self._order: list[int] = []  # of the optimizers, the one with the oldest step first
        self.passed = 0
        """The steps that this process has passed."""

    def describe_position(self) -> list[int]:
        """Return the numbers for a heartbeat."""
        steps = self._count_steps()  # before the place, which then is no older than they are
        return [self._name, *self._place, *steps]

    def note_step(self, optimizer: int) -> None:
        """Note that an optimizer has begun a step, for which the others may be waiting."""
        if optimizer in self._order:
            self._order.remove(optimizer)
        self._order.append(optimizer)
        self._node._report_position()

    def begin_section(self) -> None:
        """Go past all places of the present section."""
        self._place = (self._place[0] + 1, 0)

    def skip_place(self) -> None:
        """Go past the next place."""
        self._place = (self._place[0], self._place[1] + 2)

    def meet(self, reason: str, notes: Mapping[str, Any], waits: bool = True, patience: int = sys.maxsize) -> Meeting:
        """Arrive at the next place, and pass the steps that the others make before they do.

        Args:
            waits: False for a process that knows that no other makes more steps.
            patience: The most steps to pass.
        """
        section, count = self._place
        self._place = (section, count + 1)
        try:
            return self._attend(Arrival(reason, self._count_steps(), waits, notes), patience)
        finally:
            self._place = (section, count + 2)

    def meet_at_end(self, notes: Mapping[str, Any]) -> Meeting:
        """Pass all steps that the others make before they leave the loop."""
        self._place = _END
        return self._attend(Arrival("", self._count_steps(), True, notes), sys.maxsize)

    def _attend(self, own: Arrival, patience: int) -> Meeting:
        node = self._node
        key = f"place {self._name}.{self._place[0]}.{self._place[1]}"
        if not own.waits:
            node._post_to_peers(key, json.dumps(own))
            return Meeting({node.rank: own}, is_complete=False)
        node._report_position()
        most = self.passed + patience
        gone: set[int] = set()
        what = own.reason or "the end of the loop"
        for texts, positions in node._watch_peers(key, json.dumps(own), what):
            arrivals = {rank: Arrival(*json.loads(text)) for rank, text in texts.items()}
            due = [each.steps for each in arrivals.values()]
            for rank, (name, section, count, *steps) in positions.items():
                if (name, section, count) > (self._name, *self._place):
                    gone.add(rank)
                elif name == self._name and (section, count) < self._place:
                    due.append(steps)
            if not self._pass_steps([max(each) for each in zip(*due, strict=True)], most):
                return Meeting(arrivals, is_complete=False, has_given_up=True)
            all_wait = all(each.waits for each in arrivals.values())
            if not all_wait or len(gone | arrivals.keys()) == node.size:
                has_one_reason = len({each.reason for each in arrivals.values()}) == 1
                return Meeting(arrivals, all_wait and has_one_reason and len(arrivals) == node.size)
        raise AssertionError("the watch ends only by an error")

    def _pass_steps(self, due: Sequence[int], most: int) -> bool:
        """Pass steps in the script's order until the optimizers have made some; return False if that takes too many."""
        while behind := [number for number, steps in enumerate(self._count_steps()) if steps < due[number]]:
            if self.passed >= most:
                return False
            self._node._request_positions()
            self.passed += 1
            self._pass_step(min(behind, key=self._find_turn))
        return True

    def _find_turn(self, optimizer: int) -> int:
        return self._order.index(optimizer) if optimizer in self._order else -1
