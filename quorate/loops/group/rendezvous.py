"""Brings the processes of a group together: at the ends of passes, at calls of the loop, and at its end."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from quorate.core.errors import QuorateError
from quorate.engines.processes.node import ProcessNode
from quorate.loops.group.attendance import Attendance, Meeting
from quorate.loops.group.catching_up import CatchingUp, describe_passed_steps
from quorate.loops.group.common_model import GroupModel
from quorate.loops.group.loads import LoadAdoption
from quorate.loops.group.optimizer_loop import OptimizerLoop
from quorate.loops.group.outside_state import OPEN_LOOPS, BufferSync
from quorate.loops.group.replicated_model import ReplicatedModel
from quorate.loops.group.uneven_inputs import Event, UnevenInputs
from quorate.loops.step.watched import WatchedScript

_COMPARISONS: WeakKeyDictionary[ProcessNode, Iterator[int]] = WeakKeyDictionary()
"""A counter of step-count comparisons for each node; per node, because an error may leave the processes' counters
unequal.
"""
_END_OF_PASS = "the end of a pass"
_OTHER_PASSES = (
    "the processes' passes differ in length, and each process has had a shorter one, as if they read their files in"
    " different orders. The run would make more steps than one machine, and its schedule would end too early",
    "shuffle the files alike on all processes, as by `random.Random(epoch).shuffle(files)`",
)


def draw_number(node: ProcessNode) -> int:
    """Return a number that is equal on all processes, and that no earlier call has returned."""
    return next(_COMPARISONS.setdefault(node, itertools.count()))


class Rendezvous:
    """See `InStep`.

    Args:
        number: One that is equal on all processes, and that no other loop has.
    """

    def __init__(
        self,
        script: WatchedScript,
        model: ReplicatedModel,
        loops: Sequence[OptimizerLoop],
        common: GroupModel,
        buffers: BufferSync,
        uneven: UnevenInputs,
        loads: LoadAdoption,
        number: int,
    ) -> None:
        self._script = script
        self._model = model
        self._node = model.everyone.node
        self._loops = loops
        self._common = common
        self._buffers = buffers
        self._uneven = uneven
        self._catching_up = CatchingUp(script, model, loops, buffers, loads)
        self.attendance = Attendance(self._node, number, self._count_steps, self._catching_up.pass_step)
        self.is_meeting = False
        self._has_ended_pass = False
        self._shorter: set[int] = set()  # the ranks that have had a shorter pass than another
        self._met_at = dict.fromkeys(loops, 0)  # the steps when all processes last waited for each other

    def _count_steps(self) -> list[int]:
        return [each.record.begun for each in self._loops]

    def time_communication(self) -> AbstractContextManager[None]:
        """Return a context whose time the first optimizer's program counts as communication."""
        return self._loops[0].training.time_program()

    def begin_pass(self) -> None:
        """Begin a section of the script."""
        self.attendance.begin_section()

    def expect_uneven_steps(self) -> None:
        """Ask the others to tell of their steps, before this process needs that."""
        self._node._request_positions()

    def end_pass(self, is_regular: bool) -> None:
        """Catch up with the others, and average the models if that is cheap, or if there is no common one."""
        if self._model.is_sharded:
            self._end_sharded_pass()
        if not self._can_pass_steps:
            return
        with self.time_communication():
            self._finish_steps()
            # A stream keeps the link busy, so a wait would cost much after each short pass. A process that has made the
            # most steps needs none: the others learn their number, and the last common model is known to all.
            streams = self._has_ended_pass and all(map(self._has_only_local_steps, self._loops))
            waits = not (streams and is_regular) or self._common.is_average_due() or self._node._are_positions_requested
            self._has_ended_pass = True
            meeting = self._attend(partial(self.attendance.meet, _END_OF_PASS, waits=waits))
            if meeting.is_complete:
                self._compare_passes(meeting)
            if meeting.is_complete and self._common.is_average_due():
                self._common.give_all_one_model(is_last=False)
            elif meeting.is_complete and self._script.division.is_exact:
                self._common.average_statistics()

    def _compare_passes(self, meeting: Meeting) -> None:
        """Raise unless the run has the length of some process's script; a pass lasts as long as the longest."""
        lengths = {rank: each.notes["length"] for rank, each in meeting.arrivals.items()}
        self._shorter.update(rank for rank, length in lengths.items() if length < max(lengths.values()))
        if len(self._shorter) == self._node.size:
            raise QuorateError(*_OTHER_PASSES)

    def _end_sharded_pass(self) -> None:
        """Average if that is cheap; all processes have made the same steps, as FSDP2 needs."""
        with self.time_communication():
            self._finish_steps()
        if self._model.gather_shards(self._common.is_average_due())[0]:
            self.synchronize(reason=_END_OF_PASS)

    def leave_pass(self) -> None:
        """Let the others know that this process does not come to the end of the pass."""
        self.attendance.skip_place()

    def _has_only_local_steps(self, loop: OptimizerLoop) -> bool:
        """Return whether there is a common model, and no process can have missed an update of averaged gradients."""
        return loop.find_common_model() is not None and loop.record.last_averaged <= self._met_at[loop]

    def count_collectives(self) -> int | None:
        """Count only while `auto` streams, since averaged gradients leave during the script's backward pass."""
        training = self._loops[0].training
        return training.collectives.count() if training.stream.is_on else None

    def note_obstacle(self, text: str) -> None:
        """Pass it on to the program."""
        self._loops[0].training.laggards.why_all_step = text

    def is_behind(self) -> bool:
        """Ask the program."""
        training = self._loops[0].training
        return self._node.rank in training.laggards.followers and training.laggards.is_behind()

    def sit_out(self) -> None:
        """Pass the step as one whose update the script has left out."""
        (loop,) = self._loops
        self._script.between_passes.close()  # since a merge must reach the worker's own weights
        loop.training.laggards.sits_out = True
        with self.time_communication():
            loop.exchange_nothing(is_scaled=False)
            loop.finish_step()
        loop.training.laggards.sits_out = False
        self._script.mark_weights()

    def synchronize(self, is_last: bool = False, reason: str = "`loop.synchronize()`") -> bool:
        """Give all workers the same model, and return True, if all call this.

        Args:
            is_last: Whether no step follows, so that the loop ends with that model.
        """
        with self._script.between_passes.suspend(), self.time_communication():
            all_call = self.meet(reason)
            if all_call:
                self._common.give_all_one_model(is_last)
        return all_call

    @property
    def _can_pass_steps(self) -> bool:
        """Whether this loop knows all calls of a step, so that a process can make them without its script."""
        has_others = any(each.everyone.node is self._node and each not in self._loops for each in OPEN_LOOPS)
        return not (self._model.is_sharded or self._uneven.is_joining or has_others)

    def _finish_steps(self) -> None:
        for loop in self._loops:
            loop.finish_step()
        self._uneven.announce(Event.AVERAGE)
        self._buffers.catch_up()

    def _attend(self, meet: Callable[[Mapping[str, Any]], Meeting]) -> Meeting:
        """Run a meeting, after which this process has the clock of the one that is furthest."""
        clock = self._script.clock
        time_before = clock.time
        self.is_meeting = True
        notes = {"time": clock.time, "credit": clock.credit, "passed": self.attendance.passed}
        meeting = meet(notes | {"length": clock.pass_length})
        self.is_meeting = False
        self._catching_up.finish(meeting)
        if len(meeting.arrivals) > 1:
            furthest = max((each.notes["time"], each.notes["credit"]) for each in meeting.arrivals.values())
            clock.missed += furthest[0] - time_before
            clock.time, clock.credit = furthest
        if meeting.is_complete:
            self._met_at = {each: each.record.begun for each in self._loops}
            self._buffers.expect_forward()
        return meeting

    def meet(self, what: str) -> bool:
        """Finish the current step, and return whether all processes make a call, after this one has caught up.

        Raises:
            QuorateError: If the others train on instead.
        """
        self._finish_steps()
        self._loops[0].training.collectives.add()
        if not self._can_pass_steps:
            self._require_equal_steps(what)
            return True
        # Data may be uneven. But a process that passes more steps than it has made waits in a call of its own.
        patience = sum(each.record.begun - steps for each, steps in self._met_at.items())
        meeting = self._attend(partial(self.attendance.meet, what, patience=patience))
        if meeting.has_given_up:
            raise QuorateError(
                f"all processes must call {what}, but only rank {self._node.rank} has, while the others train on",
                "call it outside `if rank == 0:`",
            )
        return meeting.is_complete

    def meet_at_end(self) -> None:
        """Wait until all have left the loop, and say so if they have made different numbers of steps."""
        self._finish_steps()
        if not self._can_pass_steps:
            self._require_equal_steps("")
            return
        meeting = self._attend(self.attendance.meet_at_end)
        passed = [each.notes["passed"] for _, each in sorted(meeting.arrivals.items())]
        if self._node.rank == 0:
            for line in describe_passed_steps(meeting, passed):
                print(line, file=sys.stderr, flush=True)

    def _require_equal_steps(self, what: str) -> None:
        """Raise unless all workers have made equally many steps; `what` names the caller."""
        self._buffers.expect_forward()
        own = sum(loop.steps for loop in self._loops)
        number = draw_number(self._node)
        steps = self._node.compare_with_peers(f"{what or 'the end of the loop'} ({number})", own)
        if len(set(steps.values())) > 1:
            counts = ", ".join(
                f"rank {rank} made {'more' if count is None else count}" for rank, count in sorted(steps.items())
            )
            if what:
                raise QuorateError(
                    f"all processes must call {what} after the same number of steps, but {counts}",
                    "call it outside `if rank == 0:`, and give all processes the same number of batches",
                )
            raise QuorateError(
                "with a sharded model or with several `quorate.distributed` at once, all workers must make the same"
                f" number of steps, but {counts}",
                "give all the same number of batches, e.g. by `itertools.islice(loader, n)`; skip none on one rank",
            )
