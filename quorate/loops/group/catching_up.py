"""Lets a process pass steps that only the others make, and gives it what it has missed."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from quorate.core.layout import copy_to_buffer
from quorate.loops.group.attendance import Meeting
from quorate.loops.group.loads import LoadAdoption
from quorate.loops.group.optimizer_loop import OptimizerLoop
from quorate.loops.group.outside_state import BufferSync
from quorate.loops.group.replicated_model import ReplicatedModel
from quorate.loops.script import search
from quorate.loops.script.sharding import get_local
from quorate.loops.step.watched import WatchedScript


class CatchingUp:
    """The part of a process that has arrived somewhere before the others; see `Attendance`."""

    def __init__(
        self,
        script: WatchedScript,
        model: ReplicatedModel,
        loops: Sequence[OptimizerLoop],
        buffers: BufferSync,
        loads: LoadAdoption,
    ) -> None:
        self._script = script
        self._model = model
        self._loops = loops
        self._buffers = buffers
        self._loads = loads

    def pass_step(self, optimizer: int) -> None:
        """Take part in an optimizer's next step without a gradient or an update."""
        loop = self._loops[optimizer]
        self._drop_loaded_weights(loop)
        for each in self._loops:
            each.training.rates.is_absent = True
        loop.training.laggards.sits_out = True
        loop.exchange_nothing(loop.record.is_scaled)
        loop.finish_step()
        loop.training.laggards.sits_out = False
        self._buffers.catch_up()

    def _drop_loaded_weights(self, loop: OptimizerLoop) -> None:
        """Undo the load of a script that has stopped early, and restored its best model, since the others train on."""
        if self._loads.find_changed(loop):
            self._loads.reset(loop)
            common = loop.find_common_model()
            if common is not None:
                for name, parameter in loop.trained.items():
                    copy_to_buffer(get_local(parameter), common[name])

    def finish(self, meeting: Meeting) -> None:
        """Give the processes that have passed steps the state of one that has made them; all must call this."""
        for loop in self._loops:
            loop.training.rates.is_absent = False
        if meeting.is_even or not meeting.is_complete:
            return
        leader = meeting.leader
        self._model.outside.unify(source=leader)
        for number, loop in enumerate(self._loops):
            fewest = min(each.steps[number] for each in meeting.arrivals.values())
            if loop.record.last_averaged > fewest:  # after local steps, the next average does this
                self._copy_updates(loop, leader)

    def _copy_updates(self, loop: OptimizerLoop, leader: int) -> None:
        replicas = self._model.replicas
        replicas.broadcast(loop.list_tensors(), leader)
        loop.training.optimizers.equalize(replicas, averages=False, first=leader)
        loop.copy_from_model(statistics=True)
        self._script.writes[self._loops.index(loop)].forget()
        self._copy_scales(leader)
        if loop.find_common_model() is not None:  # the program has gone on to local steps, from unequal models
            self._loads.restart(loop)

    def _copy_scales(self, leader: int) -> None:
        """Give all gradient scalers the leader's scale, since scaled gradients are averaged."""
        everyone = self._model.everyone
        if not any(everyone.gather_json(any(each.record.is_scaled for each in self._loops))):
            return
        scalers = search.find_scalers()
        states: list[dict[str, Any]] = everyone.gather_json([each.state_dict() for each in scalers])[leader]
        for scaler, state in zip(scalers, states, strict=False):
            scaler.load_state_dict(state)


def _describe_steps(steps: Sequence[int]) -> str:
    """Return the steps of a process, or those of each of its optimizers if they differ."""
    return " and ".join(map(str, steps if len(set(steps)) > 1 else steps[:1]))


def describe_passed_steps(meeting: Meeting, passed_before: Sequence[int]) -> Iterator[str]:
    """Yield a line on the steps that were passed before the loop's end, and one on those at its end, if any were."""
    if counts := [f"rank {rank}: {count}" for rank, count in enumerate(passed_before) if count]:
        yield (
            f"some processes had no batch for some steps ({', '.join(counts)}), as when a script skips batches; the"
            " others made those steps"
        )
    if meeting.is_even:
        return
    steps = {rank: _describe_steps(each.steps) for rank, each in sorted(meeting.arrivals.items())}
    last = steps[meeting.leader]
    early = ", ".join(f"rank {rank} after {count}" for rank, count in steps.items() if count != last)
    yield (
        f"the processes have left the loop after different numbers of steps: {early}, but rank"
        f" {meeting.leader} after {last}. The run went on without those that had left, and all end with the same model"
    )
