"""A simulated worker: the calls of its program become events on the virtual clock.

A computation takes `seconds_per_sample * samples`, a message `latency + bytes / bandwidth` (`network.py`). What a
program does between its calls, such as encoding, takes time if it is charged: then the next calls begin later.

Results are computed when the first of all pending computations is due, those of all workers in one batch
(`batching.py`): functions given to `compute` depend on nothing but their arguments.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import inf
from typing import TYPE_CHECKING, Any

from torch import Tensor

from quorate.core.cluster import Cluster
from quorate.core.errors import QuorateError, RunError
from quorate.core.group_node import members
from quorate.core.messages import Message, Ragged, as_ragged, validate_ragged
from quorate.core.node import MAX_FULL_MESH, Departed, Node
from quorate.core.pipeline_pass import PipelinePass
from quorate.core.prng import Rand
from quorate.core.trees import Tree
from quorate.engines import Recorder, make_stop_error
from quorate.engines.fault_schedule import Absence, FaultSchedule
from quorate.engines.simulator.batching import Batching, Request
from quorate.engines.simulator.collectives import CollectiveScheduler
from quorate.engines.simulator.event_loop import EventLoop, Future, suspended_at, track_origins
from quorate.engines.simulator.groups import Group, SimulatedGroupNode
from quorate.engines.simulator.network import Network
from quorate.engines.simulator.point_to_point import MessageRouter
from quorate.engines.trace import Trace

if TYPE_CHECKING:
    from quorate.engines.simulator.aliasing_checks import AliasingChecker
    from quorate.exchange.exchange import Exchange


class MembershipChange(Exception):
    """The members of an epoch change after this step; raised from a rank's commit, it ends the rank's program."""


@dataclass
class Environment:
    """The objects that all workers of a simulation share.

    Args:
        crashed: the ranks that have stopped, and why.
        never_awaited: Python's warnings of coroutines that a program has not awaited.
    """

    cluster: Cluster
    rand: Rand
    recorder: Recorder
    trace: Trace
    checker: AliasingChecker | None
    loop: EventLoop
    network: Network
    computations: ComputeQueue
    messages: MessageRouter
    collectives: CollectiveScheduler
    crashed: dict[int, Absence]
    never_awaited: list[str] = field(default_factory=list)
    groups: dict[tuple[int, ...], Group] = field(default_factory=dict)
    """The groups that have been created, by their ranks."""

    def group(self, ranks: tuple[int, ...]) -> Group:
        """Return the group of these ranks, creating it on the first member's call."""
        if ranks not in self.groups:
            count_sends = self.messages.count_sends
            collectives = CollectiveScheduler(self.loop, self.network, self.trace, self.checker, ranks, count_sends)
            self.groups[ranks] = Group(len(self.groups) + 1, collectives, self.messages)
        return self.groups[ranks]


class Task:
    """A coroutine of one rank, and the future that it awaits."""

    __slots__ = ("awaits", "coroutine", "node", "result")

    def __init__(self, node: SimulatedNode, coroutine: Coroutine[Any, Any, Any], result: Future[Any]) -> None:
        """Wrap a simulated rank's coroutine, with the future that will receive its return value."""
        self.node = node
        self.coroutine = coroutine
        self.result = result
        self.awaits: Future[Any] | None = None

    def resume(self) -> None:
        """Run until the coroutine awaits a future that is not done, or ends.

        Raises:
            RunError: if the program fails, has forgotten an await, or awaits anything but a call on its node.
        """
        node = self.node
        self.awaits = None
        try:
            awaited = self.coroutine.send(None)
        except StopIteration as stop:
            node.end(self, stop.value)
        except MembershipChange:
            node.halt()
        except Departed as departed:
            raise make_stop_error(node.rank, node.step + 1, departed) from departed
        except RunError:
            raise
        except QuorateError as error:
            raise make_stop_error(node.rank, node.step + 1, error) from error
        except Exception as error:
            error.add_note(f"in the program of rank {node.rank}, step {node.step + 1}")
            raise
        else:
            if not isinstance(awaited, Future):
                place = suspended_at(self.coroutine)
                raise RunError(
                    f"rank {node.rank} awaits {awaited!r} at {place}, which is not a call to its node",
                    "a program may await nothing else; no asyncio",
                )
            if awaited.waiter is not None:
                raise RunError(f"two coroutines of rank {node.rank} await the call at {awaited.place}")
            self.awaits = awaited
            awaited.waiter = self
        if node.environment.never_awaited:
            warning = node.environment.never_awaited[0]
            raise RunError(f"rank {node.rank} forgot an await: {warning}", "write `await` before the call")


class SimulatedNode:
    """The `Node` of one simulated rank, whose calls become events on the virtual clock.

    Args:
        machine: number of the rank's machine in the cluster.
    """

    def __init__(self, rank: int, size: int, machine: int, schedule: FaultSchedule, environment: Environment) -> None:
        self.rank = rank
        self.size = size
        self.supports_point_to_point = True
        self.environment = environment
        self._loop = environment.loop
        self._trace = environment.trace
        self._computing = environment.computations
        self._collectives = environment.collectives
        self._seconds_per_sample = environment.cluster.speed(machine, environment.rand)
        self._measured = environment.cluster.machine_value(machine, "seconds_per_sample") == "measured"
        self._slowdown = schedule.slowdown(machine)
        self._encoding = environment.cluster.machine_value(machine, "encoding") or 0.0
        self._overhead = environment.cluster.machine_value(machine, "overhead") or 0.0
        self.step = 0
        """Steps committed."""
        self._computations = 0
        self.free_at = 0.0
        """When its processor has finished all computations so far."""
        self._charged_until = -inf
        self.result: Future[Any] = Future("program", {})
        """What its program returns."""
        self.tasks: dict[int, Task] = {}
        self.unawaited: dict[int, Future[Any]] = {}
        self._groups: dict[tuple[int, ...], Node] = {}

    def now(self) -> float:
        """Return virtual seconds."""
        clock = self._loop.clock
        if clock > self._charged_until:  # faster than a call of `max`
            return clock
        return self._charged_until

    def timed(self, exchange: Exchange) -> Exchange:
        """Return the exchange with its encoding and decoding time charged to this machine's virtual clock."""
        factor = self._encoding
        if not factor:
            return exchange
        return replace(exchange, on_coding=lambda seconds: self.charge(factor * seconds))

    def charge(self, seconds: float) -> None:
        """Charge virtual time for work that the program does between two calls, which delays the calls that follow.

        A computation that is under way keeps its end, but the step takes as long as both together.
        """
        start = self.now()
        end = self._occupy(start, seconds)
        self._charged_until = end
        self.free_at = max(self.free_at, start) + end - start

    def _occupy(self, start: float, seconds: float) -> float:
        """Trace `seconds` of computing from `start`, stretched by any slowdown of the machine; return the end time."""
        if self._slowdown is None:
            self._trace.busy(self.rank, "computing", start, start + seconds)
            return start + seconds
        spans = self._slowdown.spans(start, seconds)
        for span in spans:
            self._trace.busy(self.rank, "computing", *span)
        return spans[-1][1]

    def begin(self, call: Callable[..., None], *arguments: Any, messages: int = 0) -> None:
        """Start a communication call, delayed until the time that was charged to this rank has passed.

        Args:
            messages: number of point-to-point messages for which the processor's overhead is charged.
        """
        if self._overhead and messages:
            self.charge(self._overhead * messages)
        if self._charged_until < self._loop.clock:
            call(*arguments)
        else:
            self._loop.at(self._charged_until, self._begin_later, (call, arguments))

    def _begin_later(self, call: tuple[Callable[..., None], tuple[Any, ...]]) -> None:
        """Start a delayed communication call, unless the rank has crashed meanwhile."""
        if self.rank not in self.environment.crashed:
            function, arguments = call
            function(*arguments)

    def secret(self) -> Rand:
        """Return this rank's secret random stream, which in a simulation is derived from the run's seed."""
        return self.environment.rand.fold("secret", self.rank)

    def compute[T](
        self, function: Callable[..., T], *args: Any, samples: float = 0, donate: bool = False
    ) -> Awaitable[T]:
        """Schedule a computation; the processor runs one at a time, in the order of the calls."""
        future: Future[T] = Future("compute", self.unawaited, Request(function, args, donate))
        start = self.now()
        duration = 0.0
        checker = self.environment.checker
        if checker and not donate:
            checker.track_inputs(self.rank, future, args)
        if samples or self._measured:
            start = max(start, self.free_at)
        if self._measured:
            began = time.perf_counter()
            self._computing.run([(self, future)])
            duration = (time.perf_counter() - began) * self.environment.cluster.measured_factor
        else:
            self._computing.pending.append((self, future))
        if samples:
            if not self._measured:
                duration = self._seconds_per_sample(self.step, self._computations) * samples
            self._trace.record_samples(self.rank, samples)
        self._computations += 1
        end = start
        if duration:
            end = self._occupy(start, duration)
        if isinstance(function, PipelinePass):
            self._trace.record_pass(self.rank, function, start, end)
        if end > self.free_at:
            self.free_at = end
        self._computing.schedule_end(end, self, future)
        return future

    def among(self, ranks: Sequence[int]) -> Node:
        """Return a cached node for a group of ranks, or this node if the group is all ranks in order."""
        chosen = members(self, ranks)
        if chosen == tuple(range(self.size)):
            return self
        if chosen not in self._groups:
            group = self.environment.group(chosen)
            self._groups[chosen] = SimulatedGroupNode(self, chosen, group, self.unawaited, self.begin)
        return self._groups[chosen]

    def send(self, dst: int, message: Message, tag: int = 0) -> Awaitable[None]:
        validate_ragged(message, tag)
        future: Future[None] = Future("send", self.unawaited, (dst, tag, 0, None))
        has_overhead = tag > 0 and dst != self.rank
        self.begin(self.environment.messages.send, self.rank, message, future, messages=int(has_overhead))
        return future

    def recv(self, src: int | None, like: Message, tag: int = 0) -> Awaitable[tuple[int, Message]]:
        validate_ragged(like, tag)
        future: Future[tuple[int, Message]] = Future("recv", self.unawaited, (src, like, tag, 0, None))
        self.begin(self.environment.messages.receive, self.rank, future)
        return future

    def all_reduce(self, tensor: Tensor, scale: float = 1.0) -> Awaitable[Tensor]:
        future: Future[Tensor] = Future("all_reduce", self.unawaited, scale)
        if self._charged_until < self._loop.clock:
            self._collectives.join(self.rank, tensor, future)
        else:
            self.begin(self._collectives.join, self.rank, tensor, future)
        return future

    def all_gather(self, message: Message, like: Message | None = None) -> Awaitable[list[Message]]:
        """Join a simulated all-gather; with `like`, small groups send the message in ragged form if possible."""
        future: Future[list[Message]] = Future("all_gather", self.unawaited)
        if like is not None and self.size <= MAX_FULL_MESH:
            message = as_ragged(message) or message
        peers = 0
        if isinstance(message, Ragged):
            peers = self.size - 1
        self.begin(self.environment.collectives.join, self.rank, message, future, messages=peers)
        return future

    def spawn[T](self, program: Coroutine[Any, Any, T]) -> Awaitable[T]:
        """Start a coroutine as a concurrent task of this rank, and return the future of its result."""
        future: Future[T] = Future("spawn", self.unawaited)
        self._start(program, future)
        return future

    def background[T](self, program: Coroutine[Any, Any, T]) -> Awaitable[T]:
        """Start a coroutine as a background task of this rank, and return the future of its result."""
        future: Future[T] = Future("background", self.unawaited)
        self._start(program, future)
        return future

    def sleep(self, seconds: float) -> Awaitable[None]:
        future: Future[None] = Future("sleep", self.unawaited)
        self._loop.at(self.now() + seconds, self._wake, future)
        return future

    def _wake(self, future: Future[None]) -> None:
        """Complete a `sleep` future, unless the rank has crashed."""
        if self.rank not in self.environment.crashed:
            self._loop.complete(future, None)

    def should_checkpoint(self, step: int) -> bool:
        return self.environment.recorder.should_checkpoint(step)

    def evaluates(self, step: int) -> bool:
        """Return whether the recorder evaluates the model at a step."""
        return self.environment.recorder.evaluates(step)

    def restore(self, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        """Return (steps done, shared state, own state) from the recorder, and set this rank's step counter."""
        self.step, shared, own = self.environment.recorder.restore(self.rank, shared, own)
        if self.environment.checker:
            shared = self.environment.checker.copies(shared)
            own = self.environment.checker.copies(own)
        return self.step, shared, own

    def commit(
        self, step: int, loss: float, shared: Tree, own: Tree, metrics: Mapping[str, float] | None = None
    ) -> None:
        """Mark a step as completed, and pass its loss, state and metrics to the recorder."""
        if self._charged_until > -inf:  # a resumed run knows of no work that is left from the step before
            self._charged_until = max(self._charged_until, self.free_at)
        now = self.now()
        if self.environment.checker:
            self.environment.checker.check(self.rank)
            # The recorder keeps the state until the slowest rank has done this step; this rank may donate it earlier.
            shared = self.environment.checker.copies(shared)
            own = self.environment.checker.copies(own)
        elif self.step == 0:
            track_origins(False)  # a forgotten await shows in the first step
        self.step = step
        self._computations = 0
        self.environment.trace.end(self.rank, now)
        self.environment.recorder.commit(self.rank, step, now, loss, shared, own, metrics)

    def run(self, program: Coroutine[Any, Any, Any]) -> None:
        """Run the rank's program."""
        self._start(program, self.result)

    def _start(self, coroutine: Coroutine[Any, Any, Any], result: Future[Any]) -> None:
        """Start a task, unless the rank has crashed; it runs until it first waits."""
        if self.rank not in self.environment.crashed:
            task = Task(self, coroutine, result)
            self.tasks[id(task)] = task
            task.resume()

    def end(self, task: Task, result: Any) -> None:
        """Finish a task with its result; raise if it is the rank's last task and a call was never awaited."""
        del self.tasks[id(task)]
        if self.environment.checker:
            self.environment.checker.check(self.rank)
        if not self.tasks:
            self.environment.trace.end(self.rank, self.now())
            if self.unawaited:
                raise forgotten_await(self) from None
        self._loop.complete(task.result, result)

    def halt(self) -> None:
        """Close all of this rank's coroutines where they are suspended, and drop its pending computations."""
        warnings = len(self.environment.never_awaited)
        for task in self.tasks.values():
            if task.awaits is not None:
                task.awaits.waiter = None
            with contextlib.suppress(Exception):  # of a `finally` in the program, which does not run any more
                task.coroutine.close()
        for task in [each for each in self._loop.ready if each.node is self]:
            self._loop.ready.remove(task)
        self.tasks.clear()
        self.unawaited.clear()
        self.environment.computations.drop(self)
        del self.environment.never_awaited[warnings:]


def all_ended(nodes: Sequence[SimulatedNode], crashed: Collection[int]) -> bool:
    """Return whether the program has ended on every rank that has not crashed, and on at least one rank."""
    if not any(node.result.done for node in nodes):
        return False
    return all(node.result.done or node.rank in crashed for node in nodes)


def forgotten_await(node: SimulatedNode) -> RunError:
    """Return an error that names a rank's first call that was never awaited."""
    future = next(iter(node.unawaited.values()))
    return RunError(
        f"rank {node.rank} never awaited its call of `{future.method}` at {future.place}",
        f"write `await node.{future.method}(...)`, or keep the result and await it later",
    )


class ComputeQueue:
    """The computations of all workers, deferred until the first one is due, and then run as one batch."""

    def __init__(self, loop: EventLoop, batching: Batching, checker: AliasingChecker | None) -> None:
        self._loop = loop
        self._batching = batching
        self._checker = checker
        self.pending: list[tuple[SimulatedNode, Future[Any]]] = []
        """The computations that have no result yet."""
        self._due: dict[float, list[tuple[SimulatedNode, Future[Any]]]] = {}

    def schedule_end(self, time: float, node: SimulatedNode, future: Future[Any]) -> None:
        """Schedule the end of a computation; those that end in one instant are one event."""
        due = self._due.get(time)
        if due is None:
            due = []
            self._due[time] = due
            self._loop.at(time, self._finish, due)
        due.append((node, future))

    def _finish(self, due: list[tuple[SimulatedNode, Future[Any]]]) -> None:
        """Run all pending computations as one batch, and complete the futures that are due now."""
        del self._due[self._loop.clock]
        pending = self.pending
        self.pending = []
        self.run(pending)
        if self._checker:
            for node, future in due:
                self._checker.check_inputs_unchanged(node.rank, future)
        ready = self._loop.ready
        for _, future in due:  # as `EventLoop.finish`, without a call for each worker
            future.done = True
            if future.waiter is not None:
                ready.append(future.waiter)

    def run(self, computations: list[tuple[SimulatedNode, Future[Any]]]) -> None:
        """Run computations as one batch, and store each result in its future.

        Raises:
            RunError: if the task fails on a rank.
        """
        results = self._batching.run([future.arguments for _, future in computations])
        for (node, future), result in zip(computations, results, strict=True):
            if isinstance(result, QuorateError):
                raise make_stop_error(node.rank, node.step + 1, result) from result
            if self._checker:
                result = self._checker.copy_result(node.rank, future, result)
            future.result = result
            future.arguments = None

    def drop(self, node: SimulatedNode) -> None:
        """Drop the computations of a rank that are pending."""
        self.pending = [(owner, future) for owner, future in self.pending if owner is not node]
