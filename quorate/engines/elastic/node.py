"""A real worker's node during one membership epoch, and the committed state that outlives the epoch."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.state_names import find_state_mismatch
from quorate.core.stop_signals import defer_signals
from quorate.core.trees import Tree, map_tree
from quorate.engines import PeerError, Recorder, describe_wait
from quorate.engines.elastic.failure_detector import FailureDetector, MembershipView
from quorate.engines.elastic.membership import HEARTBEAT_INTERVAL, Epoch, Membership
from quorate.engines.elastic.store_client import duration
from quorate.engines.processes.coroutines import Work
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.sockets import GroupSockets, connected_sockets
from quorate.engines.trace import Trace


class EpochEnded(PeerError, RuntimeError):
    """The membership epoch has ended during a step; the next epoch continues from the last committed step."""


class StateVersion(NamedTuple):
    """Orders committed states: the later epoch counts first, then the later step.

    A disconnected worker may have done as many steps as the others, but not the same ones.
    """

    number: int
    stamp: int
    step: int


@dataclass
class CommittedState:
    """The state that a worker has committed last, in memory that nothing else writes to.

    Args:
        version: epoch and step.
        position: training samples used so far by all workers.
        shared: state that is equal on all workers.
        own: this worker's state.
        clock: seconds of training so far, of a run that is resumed.
    """

    version: StateVersion
    position: int
    shared: Tree
    own: Tree
    clock: float = 0.0

    def update(self, version: StateVersion, position: int, shared: Tree, own: Tree) -> None:
        """Copy a newer state, into the same memory if it fits."""
        self.shared, self.own = _copy_tree_into(shared, self.shared), _copy_tree_into(own, self.own)
        self.version, self.position = version, position


def nothing_committed() -> CommittedState:
    """Return the state of a worker that has just started."""
    return CommittedState(StateVersion(0, 0, 0), 0, {}, {})


class DataCursor(Protocol):
    """The position in the training data, which all workers share."""

    @property
    def last_batch(self) -> int | None:
        """The last step, from 0, whose batch the program has loaded in this epoch."""

    def samples_used(self, step: int) -> int:
        """Return the number of samples that all workers have used in the first `step` steps."""


class ElasticNode(ProcessNode):
    """This process as one member of a membership epoch, in the default process group.

    Args:
        view: this worker's view of the epoch; its rank and size are those of the process group.
        committed: this worker's last state.
        data: the cursor that counts the samples used.
        timeout: seconds for a message. The process group was initialised with a shorter one, which gloo keeps for
            messages of two workers (`SendWork::wait` in `ProcessGroupGloo.cpp`).
    """

    _writes_in_place = False  # a failed exchange must leave no bucket applied
    _has_own_group = True  # each epoch has a new one
    pads_ragged = True  # there are no connections of two workers
    liveness_delay = 0.0  # `require_running` sends nothing

    def __init__(
        self,
        membership: Membership,
        detector: FailureDetector,
        view: MembershipView,
        committed: CommittedState,
        data: DataCursor,
        trace: Trace,
        timeout: float = 300.0,
    ) -> None:
        """Set up this process's node for one membership epoch, starting at the last committed step."""
        super().__init__(trace=trace, timeout=timeout)
        self.message_timeout = duration(timeout)
        self._membership, self._detector, self._view, self._data = membership, detector, view, data
        self.committed = committed
        self._step = committed.version.step
        self._waiting_since = 0.0
        self._group_sockets: list[GroupSockets] = []
        self._on_commit: Callable[[int], None] = lambda step: None

    def begin(self, committed: CommittedState, recorder: Recorder, on_commit: Callable[[int], None]) -> None:
        """Prepare for the program.

        Args:
            committed: the state from which it continues.
            recorder: the recorder of the program's steps.
            on_commit: called after each step.
        """
        self.committed, self._recorder, self._on_commit = committed, recorder, on_commit

    def set_clock(self, seconds: float) -> None:
        """Set the run's clock, on a worker that joins."""
        self._seconds_before += seconds - self.now()

    def wait_state(self) -> tuple[int, float]:
        """Return the steps done, and the seconds that this worker has waited in a communication call."""
        since = self._waiting_since
        return self._step, time.monotonic() - since if since else 0.0

    def start_call[T](
        self,
        what: str,
        begin: Callable[[], Any],
        finish: Callable[[Any], T],
        record: Callable[[float], None] | None = None,
        members: Sequence[int] | None = None,
    ) -> Work[T]:
        """Start a communication call after checking the epoch, and time its waits for the failure detector."""

        def begin_timed() -> _TimedWork:
            """Start the call, recording its waiting time for the failure detector."""
            self.check_epoch()
            self._waiting_since = time.monotonic()  # a group's first call waits for its other members
            try:
                return _TimedWork(begin(), self)
            finally:
                self._waiting_since = 0.0

        return super().start_call(what, begin_timed, lambda timed: finish(timed.work), record, members)

    def connect_group[T](self, connect: Callable[[], T]) -> T:
        """Connect a group, whose pending calls fail when the epoch ends, like those of all members."""
        before = connected_sockets()
        connected = connect()
        self._group_sockets.append(GroupSockets(before, self._membership.ports))
        return connected

    def require_alive(self, ranks: Sequence[int]) -> None:
        """Raise if the membership epoch has ended, regardless of `ranks`."""
        self.check_epoch()

    def require_running(self, ranks: Sequence[int]) -> None:
        """Raise if the membership epoch has ended, regardless of `ranks`."""
        self.check_epoch()

    def _end_sends(self) -> None:
        """Drop pending sends without waiting: the epoch has ended, and with it the connections."""
        self._unawaited.close()

    def abort_groups(self) -> None:
        """Make pending calls on subgroups fail, by shutting down their sockets."""
        for sockets in self._group_sockets:
            sockets.shut_down()
        self._abort_hops()

    def check_epoch(self) -> None:
        """Raise EpochEnded if this member has to leave the epoch."""
        reason = self._view.reason_to_leave(self._step)
        if reason is not None:
            raise EpochEnded(reason)

    def collective[T](self, what: str, call: Callable[[], T]) -> T:
        """Run a function that calls torch.distributed collectives directly, tracking the wait for the failure detector.

        Raises:
            EpochEnded: if they fail.
        """
        start, self._waiting_since = self.now(), time.monotonic()
        try:
            return call()
        except RuntimeError as error:
            raise self.failure(what, *self.progress, start, error) from error
        finally:
            self._waiting_since = 0.0

    def failure(
        self,
        what: str,
        step: int,
        calls: int,
        start: float,
        error: Exception,
        members: Sequence[int] | None = None,
    ) -> PeerError:
        """End the epoch on all members because a call has failed, and return the `EpochEnded` error to raise."""
        if isinstance(error, EpochEnded):
            return error
        text = str(error).splitlines()[0][:160] if str(error) else type(error).__name__
        reason = (
            f"rank {self.rank} ({self.host}), step {step}: {what} failed {describe_wait(self.now() - start)} [{text}]"
        )
        self._detector.end_epoch(reason)
        return EpochEnded(reason)

    def restore(self, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        """Return the last committed state, which may be that of a more advanced member."""
        committed = self.committed
        self._step = committed.version.step
        if self._step == 0:
            return 0, map_tree(Tensor.clone, shared), map_tree(Tensor.clone, own)
        for initial, kept in ((shared, committed.shared), (own, committed.own)):
            difference = find_state_mismatch(initial, kept)
            if difference is not None:
                who = f"rank {self.rank} ({self.host})"
                raise RunError(
                    f"{who}: the state of step {self._step} does not fit the recipe: {difference[0]}", difference[1]
                )
        return self._step, map_tree(Tensor.clone, committed.shared), map_tree(Tensor.clone, committed.own)

    def commit(
        self, step: int, loss: float, shared: Tree, own: Tree, metrics: Mapping[str, float] | None = None
    ) -> None:
        """Commit a step.

        Raises:
            EpochEnded: if a worker waits to join, and this is the step after which all members leave the epoch.
            Unreachable: if the coordinator does not reply.
        """
        self._membership.require_lease()
        if self._data.last_batch not in (None, step - 1, step):
            raise RunError(
                f"rank {self.rank}, step {step}: the program has loaded the batch of step {self._data.last_batch}, so"
                " its samples can't be counted",
                "an elastic run needs a program that loads one batch per step",
            )
        epoch = self._view.epoch
        version = StateVersion(epoch.number, epoch.stamp, step)
        with defer_signals():  # a worker that is stopped saves this state
            self.committed.update(version, self._data.samples_used(step), shared, own)
        super().commit(step, loss, {**shared, "cursor": torch.tensor([self.committed.position])}, own, metrics)
        self._on_commit(step)
        if self._view.joining:
            self._detector.report_step(step)
            while self._view.last_step is None:
                self.check_epoch()
                self._membership.require_lease()
                time.sleep(HEARTBEAT_INTERVAL / 20)
        self.check_epoch()


class _TimedWork:
    """A wrapper of a torch `Work` that records when the node starts waiting for it, for the failure detector."""

    def __init__(self, work: Any, node: ElasticNode) -> None:
        self.work, self._node = work, node

    def wait(self) -> None:
        """Block until the call is complete."""
        self._node._waiting_since = time.monotonic()
        try:
            self.work.wait()
        finally:
            self._node._waiting_since = 0.0


def _copy_tree_into(tree: Tree, into: Tree) -> dict[str, Tensor | Tree]:
    """Copy a tree, into the memory of an older copy where dtypes and shapes agree."""
    copy: dict[str, Tensor | Tree] = {}
    for name, value in tree.items():
        before = into.get(name)
        if not isinstance(value, Tensor):
            copy[name] = _copy_tree_into(value, before if before is not None and not isinstance(before, Tensor) else {})
        elif isinstance(before, Tensor) and before.shape == value.shape and before.dtype == value.dtype:
            copy[name] = before.copy_(value)
        else:
            copy[name] = value.detach().clone()
    return copy


def remap_trace(trace: Trace, previous: Epoch, epoch: Epoch) -> Trace:
    """Return this worker's trace for the ranks of a new epoch.

    Bytes sent to members that have left remain in the totals, but not in the links.
    """
    ranks = {member.name: rank for rank, member in enumerate(epoch.members)}
    state, new = trace.state(), Trace(epoch.size)
    state["arrays"] = {
        name: [values[previous.rank] if rank == epoch.rank else type(values[0])() for rank in range(epoch.size)]
        for name, values in state["arrays"].items()
    }
    links = {}
    for (_, dst), totals in trace.links.items():
        name = previous.members[dst].name if dst < previous.size else ""
        if name in ranks:
            links[ranks[name]] = list(totals)
    state["links"] = [[epoch.rank, dst, *totals] for dst, totals in sorted(links.items())]
    new.load(state)
    new.began[epoch.rank] = trace.began[previous.rank]
    new.intervals = [(epoch.rank, kind, start, end) for _, kind, start, end in trace.intervals]
    new.until = trace.until
    return new
