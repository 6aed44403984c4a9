"""Simulates thousands of workers in one process, on a virtual clock.

Every rank runs the program as a coroutine. Its calls become events (`node.py`), which happen in the order of (virtual
time, order of scheduling), so a run is repeatable to the bit.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Coroutine, Sequence
from typing import TYPE_CHECKING, Any

from quorate.core.cluster import Cluster, sites_among
from quorate.core.errors import RunError
from quorate.core.group_node import format_ranks
from quorate.core.memory import collecting_less_garbage
from quorate.core.prng import Rand
from quorate.engines import NullRecorder, Recorder
from quorate.engines.aliasing_switch import always_checks_aliasing
from quorate.engines.fault_schedule import Absence, FaultSchedule
from quorate.engines.simulator.batching import Batching
from quorate.engines.simulator.collectives import CollectiveScheduler
from quorate.engines.simulator.event_loop import EventLoop, Future, collect_unawaited_warnings, suspended_at
from quorate.engines.simulator.network import TRANSPORTS, Network
from quorate.engines.simulator.node import ComputeQueue, Environment, SimulatedNode, Task, all_ended
from quorate.engines.simulator.point_to_point import MessageRouter
from quorate.engines.trace import Trace

if TYPE_CHECKING:
    from quorate.engines.simulator.failures import Epoch


_NAMED = 8  # ranks that an error message names


class Simulator:
    """Runs one program on every rank.

    Args:
        size: number of workers.
        cluster: the machines and links whose speeds determine the virtual time.
        rand: the run's random stream, for speeds that vary.
        batching: how the computations of several workers are run together.
        check_aliasing: check that no tensor is used after it was given away, or written to while it is shared; slow.
        schedule: the faults of all machines; None for the cluster's events.
        epoch: the current epoch of a run whose members change; None if all machines take part.
        may_leave: ranks whose departure the program survives; None for all.
        isolates: give each worker its own tensors, for a program that may write in place.
    """

    def __init__(
        self,
        size: int,
        cluster: Cluster | None = None,
        *,
        rand: Rand | None = None,
        batching: Batching | None = None,
        recorder: Recorder | None = None,
        check_aliasing: bool = False,
        trace: Trace | None = None,
        schedule: FaultSchedule | None = None,
        epoch: Epoch | None = None,
        may_leave: Collection[int] | None = None,
        isolates: bool = False,
    ) -> None:
        cluster = cluster or Cluster()
        batching = batching or Batching(exact=True)
        checker = None
        if check_aliasing:
            batching.exact = True
        if check_aliasing or (always_checks_aliasing() and not isolates):  # an isolated program may write in place
            from quorate.engines.simulator.aliasing_checks import AliasingChecker

            checker = AliasingChecker()
            batching.owners = None  # the checker would take an update in place for the program's write
        elif isolates:
            from quorate.engines.simulator.isolation import Isolation

            checker = Isolation()
        self.size = size
        self.trace = trace or Trace(size)
        self.crashed = dict[int, Absence]()
        machines = range(size) if epoch is None else epoch.members
        loop = EventLoop()
        network = _build_network(cluster, machines)
        self.collectives = CollectiveScheduler(loop, network, self.trace, checker)
        self.environment = Environment(
            cluster=cluster,
            rand=rand or Rand(0),
            recorder=recorder or NullRecorder(),
            trace=self.trace,
            checker=checker,
            loop=loop,
            network=network,
            computations=ComputeQueue(loop, batching, checker),
            messages=MessageRouter(loop, network, self.trace, checker, self.crashed),
            collectives=self.collectives,
            crashed=self.crashed,
        )
        schedule = schedule or FaultSchedule(cluster, size)
        self.nodes = [
            SimulatedNode(rank, size, machine, schedule, self.environment) for rank, machine in enumerate(machines)
        ]
        self.faults = None
        if epoch is not None or schedule.absences or schedule.partitions:
            from quorate.engines.simulator.failures import FaultInjector

            self.faults = FaultInjector(self.environment, self.nodes, schedule, epoch, may_leave)

    @property
    def clock(self) -> float:
        """The current virtual time in seconds."""
        return self.environment.loop.clock

    def run[T](self, program: Callable[[SimulatedNode], Coroutine[Any, Any, T]]) -> list[T]:
        """Run the program on every rank until all have ended.

        Returns:
            Each rank's result; None for a rank that has crashed.

        Raises:
            RunError: if the task fails, there is a deadlock, ranks disagree on a collective, or an await was forgotten;
                it names the ranks and places.
        """
        environment = self.environment
        coroutines = [program(node) for node in self.nodes]
        if self.faults is not None:
            self.faults.schedule_events()
        for node, coroutine in zip(self.nodes, coroutines, strict=True):
            node.free_at = self.trace.ended[node.rank]
            environment.loop.at(node.free_at, node.run, coroutine)
        with collect_unawaited_warnings() as environment.never_awaited, collecting_less_garbage():
            try:
                environment.loop.run(environment.network)
                if not all_ended(self.nodes, self.crashed):
                    raise deadlock_error(self)
            finally:  # within the context, which collects the warnings of coroutines that have not ended
                unfinished = [task.coroutine for node in self.nodes for task in node.tasks.values()]
                for coroutine in coroutines + unfinished:
                    with contextlib.suppress(Exception):  # of a `finally` in the program
                        coroutine.close()
        results: list[Any] = [None] * len(self.nodes)
        for node in self.nodes:
            if node.result.done:
                results[node.rank] = node.result.result
        return results


def _build_network(cluster: Cluster, machines: Sequence[int]) -> Network:
    """Build the links between some machines of a cluster, which are given in the order of their ranks."""
    uplinks = [cluster.machine_value(machine, "uplink") for machine in machines]
    downlinks = [cluster.machine_value(machine, "downlink") for machine in machines]
    latencies = [cluster.machine_value(machine, "latency") for machine in machines]
    sites = sites_among(cluster, machines)
    return Network(uplinks, downlinks, latencies, TRANSPORTS[cluster.transport], sites)


def deadlock_error(simulator: Simulator) -> RunError:
    """Build the error for a deadlock, which names what each rank is waiting for."""
    waiting = [task for node in simulator.nodes for task in node.tasks.values()]
    lines = [f"rank {task.node.rank} {_describe_wait(simulator, task)}" for task in waiting[:_NAMED]]
    if len(waiting) > _NAMED:
        lines.append(f"and {len(waiting) - _NAMED} more")
    for rank, absence in simulator.crashed.items():
        lines.append(f"rank {rank} has left: {absence.why}")
    return RunError(f"deadlock: no message is on its way, and {'; '.join(lines)}")


def _describe_wait(simulator: Simulator, task: Task) -> str:
    """Describe where a task is blocked, and which ranks it waits for."""
    future = task.awaits
    assert future is not None
    text = f"waits in {future.method} at {suspended_at(task.coroutine)}"
    if future.method == "recv":
        src, _, _, _, group = future.arguments
        if src is None:
            text += " from any rank"
        elif simulator.nodes[src].tasks:
            text += f" from rank {src}"
        else:
            text += f" from rank {src}, which has ended"
        if group is not None:
            text += f" in the group of ranks {format_ranks(group.ranks)}"
    elif future.method.startswith("all_"):
        missing, group = _missing_ranks(simulator, future)
        noun = "ranks" if len(missing) > 1 else "rank"
        text += f" for {noun} {format_ranks(missing)}"
        if group is not None:
            text += f" of the group of ranks {format_ranks(group)}"
        text += f" (step {task.node.step + 1})"
    return text


def _missing_ranks(simulator: Simulator, future: Future[Any]) -> tuple[list[int], tuple[int, ...] | None]:
    """Return the ranks that have yet to call the collective that `future` waits for, and its group.

    A group of None means all ranks.
    """
    for ranks, group in simulator.environment.groups.items():
        missing = group.collectives.missing(future)
        if missing:
            return missing, ranks
    return simulator.collectives.missing(future), None
