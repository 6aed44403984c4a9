"""Elastic runs on the simulator: the program restarts in a new epoch whenever the members change.

An epoch ends `detection` seconds after a machine has stopped, or after the next step if one waits to join. Then all
coroutines are closed, and every member copies the newest state that was committed, unless it has it. The program starts
again with new ranks. Each epoch is a simulation; the clock, the trace, and what each machine has committed continue.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field
from math import isnan, nan
from typing import Any, Protocol

import torch
from torch import Tensor

from quorate.core.cluster import Cluster
from quorate.core.errors import RunError
from quorate.core.prng import Rand
from quorate.core.state_names import copy_codec_state, new_worker_state
from quorate.core.trees import Tree, branch, leaf, leaves
from quorate.engines import Recorder
from quorate.engines.fault_schedule import FaultSchedule
from quorate.engines.simulator.batching import Batching
from quorate.engines.simulator.failures import Epoch, EpochEnded, FaultInjector
from quorate.engines.simulator.node import MembershipChange, SimulatedNode
from quorate.engines.simulator.simulator import Simulator
from quorate.engines.trace import Trace


@dataclass(frozen=True)
class CommittedState:
    """The state that a machine has last committed, and when."""

    step: int
    clock: float
    loss: float
    shared: Tree
    own: Tree


@dataclass(frozen=True)
class EpochState(Epoch):
    """The state of a run when an epoch begins, or when the run resumes from a checkpoint.

    Args:
        number: number of earlier epochs.
        position: number of training samples used before the epoch.
        last_step_at: when a member of the epoch before ended its last step; NaN if there is none, or a step of this
            epoch has ended.
        committed: the state from which each machine continues, by machine; empty at step 0.
        unreported: the losses of the last step by machine, if not all had committed it when the epoch before ended.
    """

    number: int = 0
    position: int = 0
    last_step_at: float = nan
    committed: Mapping[int, CommittedState] = field(default_factory=dict)
    unreported: Mapping[int, float] | None = None


class EpochRecorder(Protocol):
    """Records what the members of each epoch commit."""

    def begin_epoch(self, epoch: EpochState) -> Recorder:
        """Return the recorder for an epoch; it takes machine numbers as ranks."""

    def first_step(self, epoch: EpochState, stall: float, step: int) -> None:
        """Record the first step of an epoch, and the `stall` in seconds during which no worker had trained."""

    def is_complete(self, step: int) -> bool:
        """Return whether all members have committed a step."""


class ShardedData(Protocol):
    """The training data, which is divided anew in each epoch."""

    def samples_used(self, step: int) -> int:
        """Return the number of samples used in the first `step` steps."""

    def divide(self, step: int, position: int, size: int) -> None:
        """Divide the samples from `position` onwards among `size` workers."""


class ElasticSimulator:
    """Simulates a run whose members change.

    Args:
        schedule: the schedule of crashes, joins and partitions.
        trace: the trace of all machines.
        epoch: where the run resumes; None for the start.
    """

    def __init__(
        self,
        cluster: Cluster,
        schedule: FaultSchedule,
        data: ShardedData,
        recorder: EpochRecorder,
        trace: Trace,
        *,
        rand: Rand,
        batching: Batching,
        check_aliasing: bool = False,
        epoch: EpochState | None = None,
        isolates: bool = False,
    ) -> None:
        """Start from the given membership epoch, or from step 0 with the machines that are present at time 0."""
        self._cluster, self._schedule, self._data, self._recorder = cluster, schedule, data, recorder
        self._trace, self._rand, self._batching, self._check_aliasing = trace, rand, batching, check_aliasing
        self._isolates = isolates
        self.epoch = epoch or EpochState(tuple(schedule.present(0.0)), since=0.0, begin=0.0, step=0)

    def run(self, program: Callable[[SimulatedNode], Coroutine[Any, Any, Tensor]]) -> Tensor:
        """Run a program to its end, and return the result of a rank of the last epoch.

        Raises:
            RunError: as `Simulator.run`, or if no machine is left that holds the state.
        """
        while True:
            epoch = self.epoch
            self._data.divide(epoch.step, epoch.position, len(epoch.members))
            commits = _Commits(epoch, self._recorder, self._data)
            starts = [epoch.committed[each].clock if epoch.committed else epoch.begin for each in epoch.members]
            simulator = Simulator(
                len(epoch.members),
                self._cluster,
                rand=self._rand,
                batching=self._batching,
                recorder=commits,
                check_aliasing=self._check_aliasing,
                trace=RemappedTrace(self._trace, epoch.members, starts),
                schedule=self._schedule,
                epoch=epoch,
                isolates=self._isolates,
            )
            assert simulator.faults is not None
            commits.faults = simulator.faults
            commits.report_pending()
            try:
                results = simulator.run(program)
            except EpochEnded:
                self._change_members(simulator, commits)
            else:
                return next(each for each in results if each is not None)

    def _change_members(self, simulator: Simulator, commits: _Commits) -> None:
        """Choose the members of the next epoch, and the state from which they continue."""
        before, now = self.epoch, simulator.clock
        for rank in range(len(before.members)):
            simulator.trace.truncate_computations(rank, now)
            absence = simulator.crashed.get(rank)
            simulator.trace.end(rank, now if absence is None else absence.start)
        members = tuple(self._schedule.present(now))
        lost = {before.members[rank] for rank in simulator.crashed}
        stayed = [machine for machine in before.members if machine in members and machine not in lost]
        for machine in members:
            if machine not in stayed:
                joined = max(each.end for each in self._schedule.absences if each.rank == machine and each.end <= now)
                self._trace.away(machine, self._trace.ended[machine], joined)
        if not stayed and commits.last:
            raise RunError(
                f"after step {max(each.step for each in commits.last.values())}: at {now:g} s, no machine is left that"
                " holds the newest state",
                "schedule the joins earlier, or the crashes later",
            )
        step = max((commits.last[machine].step for machine in stayed if machine in commits.last), default=0)
        begin, committed = self._copy_state_to_members(commits.last, members, stayed, step, now + self._cluster.regroup)
        reported = self._recorder.is_complete(step)
        self.epoch = EpochState(
            members,
            since=now,
            begin=begin,
            step=step,
            number=before.number + 1,
            position=self._data.samples_used(step),
            last_step_at=commits.ended[stayed[0]] if stayed else nan,
            committed=committed,
            unreported=None if reported or not step else {machine: committed[machine].loss for machine in members},
        )

    def _copy_state_to_members(
        self, last: Mapping[int, CommittedState], members: tuple[int, ...], stayed: list[int], step: int, start: float
    ) -> tuple[float, dict[int, CommittedState]]:
        """Simulate copying a step's state to all members that lack it; each source sends its copies in sequence.

        Returns:
            The time at which all copies have arrived, and the state of each member.
        """
        if not step:
            return start, {}
        sources = [machine for machine in stayed if machine in last and last[machine].step == step]
        free_at = dict.fromkeys(sources, start)
        result = {machine: last[machine] for machine in sources}
        receivers = [machine for machine in members if machine not in sources]
        for number, machine in enumerate(receivers):
            source = sources[number % len(sources)]
            state = last[source]
            size = sum(each.nbytes for tree in (state.shared, state.own) for _, each in leaves(tree))
            rate = min(self._cluster.machine_value(source, "uplink"), self._cluster.machine_value(machine, "downlink"))
            latency = self._cluster.machine_value(source, "latency") + self._cluster.machine_value(machine, "latency")
            sent = free_at[source] + size / rate
            self._trace.record_send(source, machine, size, free_at[source], sent + latency)
            self._trace.busy(source, "sending", free_at[source], sent)
            free_at[source] = sent + latency
            result[machine] = CommittedState(step, 0.0, nan, state.shared, new_worker_state(state.own))
        begin = max(free_at.values())
        return begin, {
            machine: CommittedState(step, begin, each.loss, each.shared, each.own)
            for machine, each in sorted(result.items())
        }


class _Commits:
    """The recorder of one epoch's simulation: keeps each machine's last commit, and forwards all commits."""

    faults: FaultInjector

    def __init__(self, epoch: EpochState, recorder: EpochRecorder, data: ShardedData) -> None:
        """Begin a membership epoch in the recorder, and track each machine's last commit and its time."""
        self._epoch, self._epochs, self._data = epoch, recorder, data
        self._recorder = recorder.begin_epoch(epoch)
        self._last_step_at, self._at_last_step = epoch.last_step_at, set[int]()
        self.last = dict(epoch.committed)
        """By machine."""
        self.ended = dict.fromkeys(epoch.members, epoch.last_step_at)
        """When each machine's last step ended."""
        if isnan(epoch.last_step_at):
            self.ended |= {machine: each.clock for machine, each in epoch.committed.items()}

    def report_pending(self) -> None:
        """Commit the last step again, as one of this epoch, if some members had not committed it."""
        losses = self._epoch.unreported
        for machine in self._epoch.members if losses is not None else ():
            assert losses is not None
            each = self.last[machine]
            self._forward_commit(machine, each.step, each.clock, losses[machine], each.shared, each.own, None)

    def restore(self, rank: int, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        """Return the state from which a rank continues.

        Raises:
            MembershipChange: if a run is resumed just before its members change.
        """
        self._end_after_last_step(rank, self._epoch.step)
        return self._recorder.restore(self._epoch.members[rank], shared, own)

    def should_checkpoint(self, step: int) -> bool:
        return self._recorder.should_checkpoint(step)

    def evaluates(self, step: int) -> bool:
        """Return whether the model is evaluated at this step."""
        return self._recorder.evaluates(step)

    def leave(self, rank: int, now: float) -> None:
        """Do nothing: the epoch ends."""

    def commit(
        self,
        rank: int,
        step: int,
        now: float,
        loss: float,
        shared: Tree,
        own: Tree,
        metrics: Mapping[str, float] | None = None,
    ) -> None:
        """Keep and record a step.

        Raises:
            MembershipChange: if the members change after this step.
            EpochEnded: if, moreover, all other ranks have done it.
        """
        epoch = self._epoch
        machine = epoch.members[rank]
        own = copy_codec_state(own)
        self.last[machine], self.ended[machine] = CommittedState(step, now, loss, shared, own), now
        if machine == epoch.members[0] and not isnan(self._last_step_at):
            self._epochs.first_step(epoch, now - self._last_step_at, step)
            self._last_step_at = nan
        self._forward_commit(machine, step, now, loss, shared, own, metrics)
        self._end_after_last_step(rank, step)

    def _end_after_last_step(self, rank: int, step: int) -> None:
        """Raise `MembershipChange` if a rank has reached the epoch's last step, or `EpochEnded` once all ranks have."""
        if self.faults.last_step is not None and step >= self.faults.last_step:
            self._at_last_step.add(rank)
            raise EpochEnded if len(self._at_last_step) == len(self._epoch.members) else MembershipChange

    def _forward_commit(
        self,
        machine: int,
        step: int,
        now: float,
        loss: float,
        shared: Tree,
        own: Tree,
        metrics: Mapping[str, float] | None,
    ) -> None:
        """Pass a commit on to the run's recorder, adding the simulator's own state if a checkpoint is due."""
        if self.should_checkpoint(step):
            shared = {**shared, MINE: epoch_tree(self._epoch, self._last_step_at, self._data.samples_used(step))}
            own = {**own, MINE: clock_tree(now)}
        self._recorder.commit(machine, step, now, loss, shared, own, metrics)


class RemappedTrace(Trace):
    """The trace of one epoch, which forwards its records to the whole run's trace, mapping ranks to machines.

    Args:
        whole: the trace of all machines.
        members: the machine of each rank.
        starts: when each rank starts, in seconds.
    """

    def __init__(self, whole: Trace, members: Sequence[int], starts: Sequence[float]) -> None:
        """Create one epoch's trace, which forwards records to `whole` with rank i as machine `members[i]`."""
        super().__init__(len(members))
        self._whole, self._members, self.ended = whole, members, list(starts)

    def record_send(self, src: int, dst: int, count: int, start: float, end: float, messages: int = 1) -> None:
        """Record a send of `count` bytes in the whole run's trace, with ranks mapped to machines."""
        self._whole.record_send(self._members[src], self._members[dst], count, start, end, messages)

    def collective(
        self, count: int, messages: int, start: float, end: float, ranks: Sequence[int] | None = None
    ) -> None:
        """Record a ring as messages from each member to the next one."""
        super().collective(count, messages, start, end, range(self.size) if ranks is None else ranks)

    def spread(self, sizes: Sequence[int], start: float, end: float, ranks: Sequence[int] | None = None) -> None:
        """Record that each rank sends its entry of `sizes`, in bytes, to every other rank."""
        members = range(self.size) if ranks is None else ranks
        for src, size in zip(members, sizes, strict=True):
            for dst in members:
                if dst != src:
                    self.record_send(src, dst, size, start, end)

    def record_samples(self, rank: int, samples: float) -> None:
        """Record a rank's processed samples under its machine in the whole run's trace."""
        self._whole.record_samples(self._members[rank], samples)

    def busy(self, rank: int, kind: str, start: float, end: float) -> None:
        """Record an interval of a rank's activity under its machine in the whole run's trace."""
        self._whole.busy(self._members[rank], kind, start, end)

    def all_busy(self, start: float, end: float) -> None:
        """Record every rank as sending during an interval, unless there is only one rank."""
        for rank in range(self.size if self.size > 1 else 0):
            self.busy(rank, "sending", start, end)

    def truncate_computations(self, rank: int, now: float) -> None:
        """Cut off the recorded computations of a rank's machine at `now` in the whole run's trace."""
        self._whole.truncate_computations(self._members[rank], now)

    def end(self, rank: int, now: float) -> None:
        """Record the end of a rank's step under its machine in the whole run's trace."""
        self._whole.end(self._members[rank], now)


MINE = "epoch"
"""The branch of a checkpoint's trees that belongs to the simulator, not to the program."""


def epoch_tree(epoch: EpochState, last_step_at: float, position: int) -> Tree:
    """Return the simulator's branch of a checkpoint's shared state."""
    times = [epoch.since, epoch.begin, last_step_at]
    return {
        "number": torch.tensor(epoch.number),
        "members": torch.tensor(epoch.members),
        "position": torch.tensor(position),
        "times": torch.tensor(times, dtype=torch.float64),
    }


def clock_tree(now: float) -> Tree:
    """Return the simulator's branch of one machine's checkpoint state: the time at which its last step ended."""
    return {"clock": torch.tensor(now, dtype=torch.float64)}


def epoch_from_checkpoint(step: int, shared: Tree, own: Mapping[int, Tree]) -> EpochState:
    """Rebuild the `EpochState` from which an elastic simulation resumes, given a checkpoint.

    Args:
        shared: the checkpoint's shared state.
        own: the checkpoint's state of each machine, by machine.

    Raises:
        KeyError: if the checkpoint is not from an elastic simulation.
    """
    tree = branch(shared, MINE)
    since, begin, last_step_at = leaf(tree, "times").tolist()
    program_state = {name: value for name, value in shared.items() if name != MINE}
    committed = {
        machine: CommittedState(
            step,
            float(leaf(branch(state, MINE), "clock")),
            nan,
            program_state,
            {name: value for name, value in state.items() if name != MINE},
        )
        for machine, state in own.items()
    }
    return EpochState(
        tuple(leaf(tree, "members").tolist()),
        since,
        begin,
        step,
        number=int(leaf(tree, "number")),
        position=int(leaf(tree, "position")),
        last_step_at=last_step_at,
        committed=committed,
    )
