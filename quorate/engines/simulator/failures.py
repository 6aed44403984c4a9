"""Injects faults into a simulation, as scheduled: crashes, partitions, and how the other workers detect them.

A crash drops all messages on their way to or from the machine. `detection` seconds later the others detect it. Then a
program that tolerates faults gets `Departed`, and continues without the rank. In an elastic run the epoch ends instead,
and the program restarts on the new members.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from math import inf

from quorate.core.errors import RunError
from quorate.engines.fault_schedule import Absence, FaultSchedule, Partition
from quorate.engines.simulator.node import Environment, SimulatedNode, all_ended


class EpochEnded(Exception):
    """An epoch has ended before the program has."""


@dataclass(frozen=True)
class Epoch:
    """The time between two membership changes of an elastic run.

    Args:
        members: the machine of each rank, in ascending order.
        since: virtual time at which the members were chosen.
        begin: virtual time at which the members start.
        step: number of steps completed before the epoch.
    """

    members: tuple[int, ...]
    since: float
    begin: float
    step: int


class FaultInjector:
    """Applies a schedule of faults to a simulation.

    Args:
        schedule: the fault schedule of all machines.
        epoch: None if all machines take part from the start, and the program tolerates departures.
        may_leave: ranks whose departure the program survives; None for all.

    Raises:
        RunError: if machines join, but there are no epochs.
    """

    def __init__(
        self,
        environment: Environment,
        nodes: Sequence[SimulatedNode],
        schedule: FaultSchedule,
        epoch: Epoch | None,
        may_leave: Collection[int] | None,
    ) -> None:
        """Map the machines to ranks; raise if the schedule has joining workers but the simulation has no epochs."""
        if schedule.joins and epoch is None:
            raise RunError(
                "a simulation without epochs can't admit workers that join", "quorate.runs.elastic_simulation.simulate"
            )
        self._environment, self._nodes, self._crashed = environment, nodes, environment.crashed
        self._schedule, self._epoch, self._may_leave = schedule, epoch, may_leave
        machines = range(len(nodes)) if epoch is None else epoch.members
        self._ranks = {machine: rank for rank, machine in enumerate(machines)}
        self._partitions: list[Partition] = []
        self.last_step: int | None = None
        """The step after which the members change, once a machine waits to join."""

    def schedule_events(self) -> None:
        """Put the schedule into the event queue, before all other events."""
        since, begin = (self._epoch.since, self._epoch.begin) if self._epoch is not None else (-1.0, 0.0)
        at = self._environment.loop.at
        for partition in self._schedule.partitions:
            at(partition.start, self._start_partition, partition)
            if partition.end < inf:
                at(partition.end, self._end_partition, partition)
        for absence in self._schedule.absences:
            if absence.rank in self._ranks and absence.detected > since and absence.end > since:
                at(absence.start, self._crash, absence)
                at(max(absence.detected, begin), self._detect, absence)
            if self._epoch is not None and since < absence.end < inf:
                at(max(absence.end, begin), self._admit, absence)

    def _start_partition(self, partition: Partition) -> None:
        """Activate a network partition, cutting the simulated links between its sides."""
        self._partitions.append(partition)
        self._update_network()

    def _end_partition(self, partition: Partition) -> None:
        """Remove a network partition, and update the simulated network's cuts."""
        self._partitions.remove(partition)
        self._update_network()

    def _update_network(self) -> None:
        """Apply the currently active partitions to the simulated network."""
        sides = [
            tuple(frozenset(self._ranks[each] for each in side if each in self._ranks) for side in partition.sides)
            for partition in self._partitions
        ]
        self._environment.network.cut([(one, other) for one, other in sides if one and other])

    def _crash(self, absence: Absence) -> None:
        """Stop a machine, unless its program has ended."""
        rank, environment = self._ranks[absence.rank], self._environment
        if rank not in self._crashed and not self._nodes[rank].result.done:
            self._crashed[rank] = absence
            self._nodes[rank].halt()
            environment.messages.crash(rank)
            environment.trace.truncate_computations(rank, environment.loop.clock)

    def _detect(self, absence: Absence) -> None:
        """Let the others detect that a machine has stopped.

        Raises:
            EpochEnded: in an elastic run.
            RunError: if the program can't continue without the rank.
        """
        rank, environment = self._ranks[absence.rank], self._environment
        if rank in self._crashed:
            environment.trace.end(rank, absence.start)  # not before: a checkpoint holds when its last step ended
        if rank not in self._crashed or all_ended(self._nodes, self._crashed):
            return
        if self._epoch is not None:
            raise EpochEnded
        if self._may_leave is not None and rank not in self._may_leave:
            role = "records the run" if rank == 0 else "serves the others"
            able = ", ".join(map(str, sorted(self._may_leave)))
            raise RunError(
                f"rank {rank}, which {role}, has left: {absence.why}",
                f"in this program, only ranks {able} may leave" if able else "leave out the event",
            )
        environment.messages.depart(rank, absence.why)
        environment.recorder.leave(rank, environment.loop.clock)

    def _admit(self, absence: Absence) -> None:
        """If a machine is waiting to join, schedule the epoch to end after the next step that no rank has completed."""
        epoch, clock = self._epoch, self._environment.loop.clock
        assert epoch is not None
        own = self._ranks.get(absence.rank)
        waits = absence.rank in self._schedule.present(clock) and (own is None or own in self._crashed)
        if waits and self.last_step is None and not all_ended(self._nodes, self._crashed):
            self.last_step = 1 + max(self._steps_done(epoch))

    def _steps_done(self, epoch: Epoch) -> Iterator[int]:
        """Yield the number of steps that each rank has completed.

        In a run that is resumed, a rank starts at the time when its last step ended; until then that step is not done.
        """
        for node, start in zip(self._nodes, self._environment.trace.ended, strict=True):
            not_yet = epoch.begin < start and self._environment.loop.clock <= start
            yield max(node.step, epoch.step - not_yet)
