"""Elastic runs: programs on real workers that may fail, leave and join.

The run is a sequence of membership epochs. An epoch ends when a communication call fails, or when a worker waits to
join. Each member then closes the program's coroutine, and takes part in a rendezvous that determines the new members
and their ranks. They initialise a new process group in the same processes, members that are behind copy the newest
committed state, and the program starts again from that state.

State that only a failed worker had is lost: nothing in synchronous SGD, the local steps since the last average in local
SGD, the optimizer's state if a parameter server fails.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any, Protocol

import torch.distributed as dist
from torch import Tensor
from torch.distributed.distributed_c10d import PrefixStore

from quorate.core.errors import RunError
from quorate.core.torch_internals import reset_group_names, set_group_timeout
from quorate.engines import Recorder
from quorate.engines.elastic.failure_detector import FailureDetector, MembershipView, find_live_workers
from quorate.engines.elastic.membership import HEARTBEAT_INTERVAL, Epoch, Membership, QuorumLost
from quorate.engines.elastic.node import CommittedState, DataCursor, ElasticNode, EpochEnded, remap_trace
from quorate.engines.elastic.state_transfer import synchronize_state
from quorate.engines.elastic.store_client import Unreachable, duration
from quorate.engines.processes.links import BrokenLink, Endpoint, largest_group, require_valid
from quorate.engines.processes.sockets import GroupSockets, connected_sockets
from quorate.engines.trace import Trace

_INITIALISATION = 0.5  # seconds for a process group to be initialised, at the first attempt
_INITIALISATION_TRIPS = 12  # round trips of the most distant member that are added to this for each member
_MAX_FAILED_EPOCHS = 6  # successive epochs of equal members without a step done
_RETRY_INTERVAL = 1.0  # seconds between two attempts to reach the coordinator
_REFUSED_LIMIT = 3.0  # seconds after which a coordinator that refuses connections counts as ended
_PAUSE_LOGGED = 2.0  # seconds without a quorum after which the pause is logged
_FINISH_TIMEOUT = 10.0  # seconds without a heartbeat of a member that may write the results, which keeps it busy
_FIRST_ABSENCE = 1.0  # seconds until a worker that was left out tries to return; twice as long each time
_LONGEST_ABSENCE = 0.25  # the same at most, in units of the others' patience, whose quorum may depend on this worker
_STABLE = 60.0  # seconds after which a worker that has returned counts as reliably connected


class _Finished(Exception):
    """The others have finished the run while this worker was not a member."""


class ShardedData(DataCursor, Protocol):
    """Training data that is divided anew among the members of each epoch."""

    def divide(self, step: int, position: int, batch_sizes: list[int]) -> None:
        """Divide the samples from `position` on among the members of a new epoch.

        Args:
            step: steps done.
            batch_sizes: each member's own batch size, by rank; 0 for the recipe's.
        """


@dataclass(frozen=True)
class Settings:
    """The settings with which a worker takes part in an elastic run.

    Args:
        address: the coordinator's address, HOST:PORT.
        writes: whether it writes to the run's folder.
        batch: this worker's own batch size; 0 for the recipe's.
        patience: seconds to wait for a quorum, or for a coordinator that can't be reached.
        timeout: seconds after which a communication call fails though all members are alive.
        stall_timeout: seconds after which communication fails if all members are waiting.
        max_state_bytes: the largest state that is accepted from another member.
        initial_wait: seconds to wait for all workers with which the run starts.
        own_terminal: whether to log what the coordinator logs on its terminal, too.
    """

    address: str
    writes: bool = True
    batch: int = 0
    patience: float = 60.0
    timeout: float = 300.0
    stall_timeout: float = 30.0
    max_state_bytes: int = 1 << 36
    initial_wait: float = 0.0
    own_terminal: bool = False


class ElasticRecorder(Protocol):
    """Records what an elastic worker commits."""

    def record_epoch(self, epoch: Epoch, committed: CommittedState, trace: Trace) -> AbstractContextManager[Recorder]:
        """Return the recorder of an epoch's steps."""

    def finish(self, node: ElasticNode, parameters: Tensor) -> None:
        """Finish the run; every member calls this, and rank 0 may write to the run's folder."""

    def save(self, committed: CommittedState) -> None:
        """Write a checkpoint, because the run stops."""

    def log(self, text: str) -> None:
        """Log a message for the user, for instance that the run is paused."""


class ElasticWorker:
    """One worker of an elastic run.

    Args:
        data: the training data.
        committed: the state from which it continues.
        recorder: the recorder of the worker's epochs and steps.

    Raises:
        Unreachable: if the coordinator does not reply.
    """

    def __init__(
        self, settings: Settings, data: ShardedData, committed: CommittedState, recorder: ElasticRecorder
    ) -> None:
        """Connect to the coordinator, and wait for the run's initial members."""
        self._settings, self._data, self.committed, self._recorder = settings, data, committed, recorder
        self._last_trace: tuple[Trace, Epoch] | None = None
        self._view: MembershipView | None = None
        self._node: ElasticNode | None = None
        self._sockets: GroupSockets | None = None
        self._failed_epochs, self._paused, self._first_step, self._reason = 0, False, True, ""
        self._last_commit: float | None = None
        self._absences, self._returned = 0, 0.0
        self._connect(present=settings.initial_wait > 0)
        self._membership.wait_for_initial_members(settings.initial_wait)

    def _connect(self, present: bool) -> None:
        """Register with the coordinator as a new member.

        Args:
            present: whether the others wait for this worker from now on. If not, it first tests its connections to
                them; this is for a worker that they do not know, or have left out.
        """
        settings = self._settings
        log = self._recorder.log if settings.own_terminal else lambda text: None
        self._membership = Membership(
            settings.address, writes=settings.writes, batch=settings.batch, present=present, log=log
        )
        self._outside = not present
        try:
            self._detector = FailureDetector(
                self._membership.detector_store,
                self._membership.name,
                self._membership.mark_observed,
                self._membership.requests_to_join,
            )
        except RuntimeError as error:
            self._membership.close()
            raise Unreachable(settings.address, refused=False) from error

    def run(self, program: Callable[[ElasticNode], Coroutine[Any, Any, Tensor]]) -> None:
        """Run a program to the end of the run, through all changes of the members.

        Raises:
            RunError: if the quorum is lost, the coordinator has ended, or the program itself fails.
        """
        try:
            while True:
                try:
                    return self._run_epoch(program)
                except _Finished:
                    return None
                except EpochEnded as error:
                    self._reason = error.problem
                except Unreachable as error:
                    self._leave_epoch()  # now, as others may wait for this worker
                    self._reconnect(error)
                finally:
                    self._leave_epoch()
        except (KeyboardInterrupt, SystemExit):
            if self._view is not None and self._view.epoch.rank == 0:
                self._recorder.save(self.committed)
            raise
        except (QuorumLost, Unreachable) as error:
            self._recorder.save(self.committed)
            step = self.committed.version.step
            raise RunError(
                f"after step {step}: {error.problem}{self._describe_failed_members()}", error.hint
            ) from error
        finally:
            self._detector.close()
            self._membership.close()

    def _run_epoch(self, program: Callable[[ElasticNode], Coroutine[Any, Any, Tensor]]) -> None:
        """Join the next membership epoch, synchronise state, and run the program until the epoch or run ends."""
        self._return_to_members()
        previous = self._view.epoch if self._view is not None else None
        epoch = self._membership.rendezvous(
            self.committed.version.step, self._settings.patience, self._on_rendezvous_wait
        )
        self._view = self._make_view(epoch)
        self._detector.begin(self._view)
        if self._detector.disconnected:
            raise Unreachable(self._settings.address, refused=False)
        if self._membership.is_run_finished():
            raise _Finished
        self._count_failed_epochs(epoch, previous)
        self._require_links(epoch)
        node = self._join(epoch)
        self.committed = synchronize_state(node, self._settings.max_state_bytes)
        step = self.committed.version.step
        self._data.divide(step, self.committed.position, [member.batch for member in epoch.members])
        if epoch.rank == 0:
            self._detector.write("epoch", epoch.key)
            self._detector.log_event(_epoch_event(epoch, self.committed))
        with self._recorder.record_epoch(epoch, self.committed, node.trace) as recorder:
            node.begin(self.committed, recorder, self._on_commit)
            parameters = node.run(program(node))
            self._view.failure_timeout = _FINISH_TIMEOUT
            self._recorder.finish(node, parameters)
            if epoch.rank == 0:
                self._detector.finish_run()
            while not self._detector.finished:
                node.check_epoch()
                time.sleep(HEARTBEAT_INTERVAL / 4)

    def _make_view(self, epoch: Epoch) -> MembershipView:
        """Build this worker's `MembershipView` of an epoch, with its progress, abort and link test callbacks."""
        endpoints, links = [member.endpoint for member in epoch.members], self._membership.links
        view = MembershipView(epoch, self._wait_state, self._abort, self._settings.stall_timeout)

        def end_if_current(reason: str) -> None:
            """End the epoch on all members, unless this worker has already moved on to another one."""
            if self._view is view:
                self._detector.end_epoch(reason)

        view.test_links = lambda: links.test_while_busy(endpoints, end_if_current)
        return view

    def _return_to_members(self) -> None:
        """If this worker is not a member, wait until it can connect to all of them, which meanwhile train.

        Raises:
            Unreachable: if the coordinator does not reply.
            _Finished: if the others have finished the run.
        """
        while self._outside:
            if self._absences:
                longest, doubled = _LONGEST_ABSENCE * self._settings.patience, min(self._absences - 1, 16)
                until = time.monotonic() + min(longest, _FIRST_ABSENCE * 2**doubled)
                while time.monotonic() < until:
                    self._require_running()
                    time.sleep(HEARTBEAT_INTERVAL)
            broken = self._find_broken_links()
            if broken:
                if not self._absences:
                    self._log_left_out(broken, [self._membership.name])
                self._step_aside()
                self._membership.links.log(broken, [self._membership.name])
            else:
                self._membership.resume_heartbeats()
                self._outside, self._returned = False, time.monotonic()

    def _find_broken_links(self) -> list[BrokenLink]:
        """Return the failing connections between this worker and the live members of the current epoch."""
        store, name = self._membership.store, self._membership.name
        try:
            listed = json.loads(store.get("members")) if store.check(["members"]) else []
            members = [
                Endpoint(str(each["name"]), str(each["host"]), require_valid(each["address"])) for each in listed
            ]
            broken = self._membership.links.find_broken_links_to([each for each in members if each.name != name])
            others = {end.name for link in broken for end in (link.source, link.target)} - {name}
            alive = find_live_workers(store, others) if broken else set()
        except (ValueError, KeyError, TypeError) as error:
            raise RunError(f"the coordinator at {self._settings.address} sent invalid members: {error}") from error
        except RuntimeError as error:
            raise Unreachable(self._settings.address, refused=False) from error
        return [link for link in broken if {link.source.name, link.target.name} <= alive | {name}]

    def _require_links(self, epoch: Epoch) -> None:
        """Test the connections among the members; leave out some if they can't all connect.

        Raises:
            EpochEnded: if they can't. The next epoch has the largest group of members that can.
        """
        assert self._view is not None
        endpoints, view = [member.endpoint for member in epoch.members], self._view

        def check() -> None:
            """Raise `EpochEnded` if the epoch has ended during the connection tests."""
            if view.ended is not None:
                raise EpochEnded(view.ended)

        try:
            broken = self._membership.links.find_broken_links(epoch.key, endpoints, check)
        except EpochEnded:
            raise
        except RuntimeError as error:
            raise Unreachable(self._settings.address, refused=False) from error
        ranks = {each.name: rank for rank, each in enumerate(endpoints)}
        group = largest_group(epoch.size, [(ranks[link.source.name], ranks[link.target.name]) for link in broken])
        if epoch.rank == group[0]:  # newcomers, and who is left out now, test their connections to these
            self._detector.write("members", json.dumps([vars(endpoints[rank]) for rank in group]))
        if not broken:
            return
        left_out = [each.name for rank, each in enumerate(endpoints) if rank not in group]
        if epoch.rank == group[0]:
            self._log_left_out(broken, left_out)
        if epoch.rank not in group:
            self._step_aside()
        self._membership.links.log(broken, left_out)
        raise EpochEnded("; ".join(map(str, broken)))

    def _step_aside(self) -> None:
        """Pause heartbeats so that the others continue without this worker, and count the absence for the back-off."""
        self._membership.pause_heartbeats()
        if self._returned and time.monotonic() - self._returned > _STABLE:
            self._absences = 0
        self._absences, self._outside, self._returned = self._absences + 1, True, 0.0

    def _log_left_out(self, broken: Sequence[BrokenLink], left_out: list[str]) -> None:
        """Log an event with the excluded workers and the broken network links."""
        self._detector.log_event({"left_out": left_out, "links": [str(link) for link in broken]})

    def _join(self, epoch: Epoch) -> ElasticNode:
        """Initialise the process group of an epoch.

        Raises:
            EpochEnded: if not all members join.
        """
        assert self._view is not None
        seconds = _INITIALISATION * 2 ** min(self._failed_epochs, 4) + 0.02 * epoch.size
        seconds += _INITIALISATION_TRIPS * epoch.size * max(each.round_trip for each in epoch.members)
        before = connected_sockets()
        try:
            dist.init_process_group(
                "gloo",
                store=PrefixStore(epoch.key, self._membership.store),
                rank=epoch.rank,
                world_size=epoch.size,
                timeout=duration(seconds),
            )
        except RuntimeError as error:
            # torch names process groups by a counter. It must not count a failed one, which a new worker has not seen.
            reset_group_names()
            reason = f"rank {epoch.rank} ({self._membership.host}) could not join: {str(error).splitlines()[0][:160]}"
            self._detector.end_epoch(reason)
            raise EpochEnded(reason) from error
        set_group_timeout(None, self._settings.timeout)
        self._sockets = GroupSockets(before, self._membership.ports)
        if self._last_trace is not None:
            trace = remap_trace(*self._last_trace, epoch)
        else:
            trace = Trace(epoch.size)
            trace.seconds = self.committed.clock
        self._last_trace = trace, epoch
        self._node = ElasticNode(
            *(self._membership, self._detector, self._view, self.committed, self._data, trace), self._settings.timeout
        )
        return self._node

    def _wait_state(self) -> tuple[int, float]:
        """Return the steps done and the seconds waited in the current communication call; zeros without a node."""
        return self._node.wait_state() if self._node is not None else (0, 0.0)

    def _abort(self) -> None:
        """Make pending calls on the process group fail."""
        if self._sockets is not None:
            self._sockets.shut_down()
        if self._node is not None:
            self._node.abort_groups()

    def _leave_epoch(self) -> None:
        """Destroy the process group, if there is one."""
        self._detector.leave()
        self._abort()
        if self._node is not None:
            self._node.close()
        self._sockets = self._node = None
        if dist.is_initialized():
            dist.destroy_process_group()

    def _on_commit(self, step: int) -> None:
        """After the first step of an epoch, log for how long training has stalled."""
        now = time.monotonic()
        if self._first_step:
            self._first_step, self._failed_epochs, self._paused = False, 0, False
            if self._view is not None and self._last_commit is not None:
                event = {"stall": now - self._last_commit, "step": step, "name": self._membership.name}
                self._detector.log_event(event | {"in": self._view.epoch.key})
        self._last_commit = now

    def _count_failed_epochs(self, epoch: Epoch, previous: Epoch | None) -> None:
        """Count successive epochs of the same members without a step done.

        Raises:
            RunError: if there are too many.
        """
        self._first_step = True
        same = previous is not None and [each.name for each in previous.members] == [
            each.name for each in epoch.members
        ]
        self._failed_epochs = self._failed_epochs + 1 if same else 0
        if self._failed_epochs >= _MAX_FAILED_EPOCHS and self._view is not None:
            raise RunError(
                f"rank {epoch.rank}, step {self.committed.version.step + 1}: {epoch.size} workers have failed"
                f" {_MAX_FAILED_EPOCHS} times to do a step; the last error: {self._reason}",
                "check that all machines reach one another, not only the coordinator",
            )

    def _on_rendezvous_wait(self, seconds: float) -> None:
        """Log that the run is paused, if a rendezvous takes long.

        Raises:
            Unreachable: if this worker can't observe the others.
            _Finished: if they have finished the run.
        """
        self._require_running()
        if seconds >= _PAUSE_LOGGED and not self._paused and self.committed.version.step:
            self._paused = True
            self._recorder.log(f"paused after step {self.committed.version.step}{self._describe_failed_members()}")

    def _require_running(self) -> None:
        """Raise `Unreachable` if the coordinator is disconnected, or `_Finished` if the run is over."""
        if self._detector.disconnected:
            raise Unreachable(self._settings.address, refused=False)
        if self._detector.finished:
            raise _Finished

    def _describe_failed_members(self) -> str:
        """Return a message suffix that names the last epoch's members without heartbeats; "" if there are none."""
        if self._view is None:
            return ""
        alive, members = self._view.alive(), self._view.epoch.members
        failed = [f"{each.name} ({each.host})" for each in members if each.name not in alive]
        return f"; {len(failed)} of {len(members)} members without heartbeats: {', '.join(failed)}" if failed else ""

    def _reconnect(self, error: Unreachable) -> None:
        """Register as a new member as soon as the coordinator can be reached again.

        If the coordinator was suspended, all members do so: none is left to which they could test their connections.

        Raises:
            Unreachable: if it has ended, or does not reply for too long.
        """
        began = time.monotonic()
        self._detector.close()
        self._membership.close()
        while True:
            try:
                return self._connect(present=not self._outside)
            except Unreachable as again:
                patience = _REFUSED_LIMIT if again.refused else self._settings.patience
                if time.monotonic() - began > patience:
                    raise again from error
            time.sleep(_RETRY_INTERVAL)


def _epoch_event(epoch: Epoch, committed: CommittedState) -> dict[str, Any]:
    """Return the entry of a new epoch in the run's log of events."""
    return {
        "epoch": epoch.key,
        "step": committed.version.step,
        "position": committed.position,
        "members": [member.name for member in epoch.members],
        "batches": [member.batch for member in epoch.members],
    }
