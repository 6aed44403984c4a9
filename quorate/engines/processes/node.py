"""A real worker on torch.distributed: gloo for tensors on the CPU, NCCL for those on a GPU.

`communication.py` has its messages and collectives.

A call starts its communication at once; awaiting it blocks the worker until it is complete. Once a call on the process
group has timed out or failed, the group can't be used again: the run ends with an error that names the failed ranks,
and is resumed from its checkpoint. Neither gloo nor the stores have authentication or encryption: use a network that
you trust.
"""

from __future__ import annotations

import itertools
import socket
import time
import zlib
from collections.abc import Callable, Collection, Coroutine, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.distributed_c10d import PrefixStore, Store

from quorate.core.errors import QuorateError, RunError
from quorate.core.group_node import members, tag_offset
from quorate.core.node import Departed, Node
from quorate.core.torch_internals import get_default_store
from quorate.core.trees import Tree, map_tree
from quorate.engines import NullRecorder, PeerError, Recorder, describe_wait, make_stop_error
from quorate.engines.processes.communication import Communication
from quorate.engines.processes.coroutines import Work, drive
from quorate.engines.processes.gloo_interface import choose_interface_beside_nccl
from quorate.engines.processes.gpu_setup import has_cpu_backend
from quorate.engines.processes.groups import GroupBackends, ProcessGroupNode
from quorate.engines.processes.heartbeats import HeartbeatMonitor
from quorate.engines.processes.interruptible_wait import end_idle_threads
from quorate.engines.processes.owner_hops import SocketHops
from quorate.engines.processes.peer_queues import PeerQueues
from quorate.engines.processes.point_to_point import PeerConnections
from quorate.engines.processes.real_rank import RealRank
from quorate.engines.processes.socket_mesh import SocketMesh
from quorate.engines.processes.store_polling import StoreGather
from quorate.engines.processes.two_hops import TwoHops
from quorate.engines.trace import Trace

_NODES = itertools.count()  # nodes without a store of their own share the default one
_POLL = 0.02  # seconds between two reads of the store
_QUICK_POLL = 0.004  # the same while the others may be waiting for this rank's next step
_AHEAD = 2.0  # seconds for which a rank waits in a further call before that is taken for a mistake
_CHECK_INTERVAL = 1.0  # seconds of waiting for a message after which a rank checks whether its peers are alive
# The activities that heartbeats report.
_COMPUTING = "computing"
_WAITING_IN = "waiting in "
_BESIDE_OTHERS = ", beside other coroutines"


class ProcessNode(RealRank, Communication):
    """This process as one worker of the default process group.

    Args:
        recorder: recorder of steps and checkpoints.
        trace: trace of communication and computation.
        store: key-value store shared by all ranks; without one, there are no heartbeats or point-to-point connections.
        device: device of the tensors that are sent.
        timeout: seconds to wait for a message on a point-to-point connection.
        on_lost: see `HeartbeatMonitor`.
        survives_pauses: whether to wait `timeout` for a silent rank, unless its connection breaks.
    """

    pads_ragged = False
    _writes_in_place = True  # a donated computation copies nothing, so a program can afford one for each bucket
    _has_own_group = False  # whether no other node uses the default process group and its store
    _is_beside_script = False  # whether a script may use the default process group, at any time and on any thread
    message_timeout: timedelta | None = None
    # Reading heartbeats takes round trips over the link that the message fills, and holds up the program meanwhile.
    liveness_delay = _CHECK_INTERVAL

    def __init__(
        self,
        *,
        recorder: Recorder | None = None,
        trace: Trace | None = None,
        store: Store | None = None,
        device: torch.device | str = "cpu",
        timeout: float = 300.0,
        on_lost: Callable[[str], None] | None = None,
        survives_pauses: bool = False,
    ) -> None:
        """Create this process's node in the default process group; with a store, also start its heartbeats."""
        self.rank = dist.get_rank()
        self.size = dist.get_world_size()
        super().__init__(recorder or NullRecorder(), trace or Trace(self.size))
        self.device = torch.device(device)
        self._calls = 0
        self._activity = _COMPUTING
        self._seconds_before = self.trace.seconds
        self._began = time.perf_counter()
        self.host = socket.gethostname()
        self.trace.hosts[self.rank] = self.host
        self._store = store
        self.timeout = timeout
        self.supports_point_to_point = store is not None
        self._peers: PeerConnections | None = None
        self._all_hops: list[TwoHops | PeerQueues | SocketHops] = []
        self._queues: PeerQueues | None = None
        self._groups: dict[tuple[int, ...], ProcessGroupNode] = {}
        self.between_gpus = self.device.type == "cuda" and "nccl" in dist.get_backend_config()
        self._init_communication(self, range(self.size))
        self.heartbeats: HeartbeatMonitor | None = None
        if store is not None:
            patience = timeout if survives_pauses else 0.0
            state = self._heartbeat_state
            self.heartbeats = HeartbeatMonitor(store, self.rank, self.size, self.host, state, on_lost, patience)
        self._backends: GroupBackends | None = None
        if self._is_beside_script or not has_cpu_backend():
            self._backends = self._connect_backends()

    def _connect_backends(self) -> GroupBackends:
        """Start to connect a group of all ranks. Its first use would be too late, as a send involves only two."""
        prefix = "backends"
        if self._store is None:
            prefix = f"quorate-backends-{next(_NODES)}"
        store = PrefixStore(prefix, self.store)
        if "gloo" not in dist.get_backend_config():
            choose_interface_beside_nccl(self.rank, self.size, store, self.timeout)
        device = "cuda" if self.between_gpus and self._is_beside_script else "cpu"
        ranks = tuple(range(self.size))
        return GroupBackends(
            ranks, self.rank, store, self.timeout, device, self.connect_group, replaces_default=self._is_beside_script
        )

    def _connect_hops(self, ranks: tuple[int, ...], rank: int) -> TwoHops:
        """Begin to connect some ranks for the two hops; this worker has the number `rank` among them."""
        hops = TwoHops(rank, self._make_mesh(f"two-hops-{zlib.crc32(str(ranks).encode()):x}", rank, len(ranks)))
        self._all_hops.append(hops)
        return hops

    def _connect_owner_hops(self, ranks: tuple[int, ...], rank: int, number: int) -> SocketHops | None:
        """Connect some ranks anew; return None on all of them if one has failed to.

        Args:
            number: One that no earlier call of these ranks has had.
        """
        mesh = self._make_mesh(f"owner-hops-{zlib.crc32(str(ranks).encode()):x}-{number}", rank, len(ranks))
        problem = ""
        try:
            mesh.connect()
        except OSError as error:
            problem = str(error) or type(error).__name__
        if mesh.gather_errors(problem):
            mesh.close()
            return None
        hops = SocketHops(mesh, rank, self.timeout)
        self._all_hops.append(hops)
        return hops

    def _make_mesh(self, prefix: str, rank: int, size: int) -> SocketMesh:
        if self._store is None and not self._has_own_group:
            prefix = f"quorate-{prefix}-{next(_NODES)}"
        return SocketMesh(PrefixStore(prefix, self.store), rank, size, self.timeout)

    def _open_queues(self) -> PeerQueues:
        """Return the queues between all ranks, which connect when all have called this."""
        if self._queues is None:
            self._queues = PeerQueues(self._make_mesh("queues", self.rank, self.size), self.size, self.timeout)
            self._all_hops.append(self._queues)
        return self._queues

    async def _receive_queued(self, rank: int) -> bytearray:
        """Wait for the next message in a rank's queue."""
        what = f"recv from rank {rank}"
        start = self.now()
        try:
            with self.waiting(what):
                return self._open_queues().receive(rank)
        except RuntimeError as error:
            raise self.failure(what, *self.progress, start, error) from error

    def _abort_hops(self) -> None:
        """Make the two hops fail, also on the other ranks; they don't notice the end of the process group."""
        for hops in self._all_hops:
            hops.abort()

    def _process_group(self, device: torch.device) -> Any:
        """Return this node's own backend for tensors on a device, or else None for the default process group."""
        if self._backends is None or device.type not in self._backends.device_types:
            return None
        return self._backends.get_backend(device, self.require_alive)

    @contextmanager
    def waiting(self, what: str) -> Iterator[None]:
        """Run deferred computations, then let this rank's other coroutines run while this one waits."""
        self._coroutines.run_deferred()
        self._activity = f"{_WAITING_IN}{what}"
        with self._coroutines.release_lock():
            yield
        self._activity = _COMPUTING

    @property
    def progress(self) -> tuple[int, int]:
        """This rank's current step, from 1, and the number of communication calls that it has started."""
        return self._step + 1, self._calls

    def _heartbeat_state(self) -> tuple[int, int, str]:
        """Return this rank's (step, communication calls, activity) for its heartbeat."""
        activity = self._activity
        if activity != _COMPUTING and not self.has_one_coroutine():
            activity += _BESIDE_OTHERS
        return self._step + 1, self._calls, activity

    def now(self) -> float:
        """Return wall time in seconds since the run began, excluding downtime between a crash and the resumption."""
        return self._seconds_before + time.perf_counter() - self._began

    # What communication needs of the worker, for all ranks and for groups (`Communication`).

    def among(self, ranks: Sequence[int]) -> Node:
        """Return the cached node for a subgroup of ranks, or this node if the group is all ranks in order."""
        chosen = members(self, ranks)
        if chosen == tuple(range(self.size)):
            return self
        if chosen not in self._groups:
            self._groups[chosen] = ProcessGroupNode(self, chosen, tag_offset(chosen, self._groups))
        return self._groups[chosen]

    @property
    def store(self) -> Store:
        """Return the key-value store given to the constructor, or else torch.distributed's default store."""
        if self._store is None:
            return get_default_store()
        return self._store

    def connect_group[T](self, connect: Callable[[], T]) -> T:
        """Call the function that connects a subgroup's backend, and return its result; subclasses may wrap it."""
        return connect()

    def require_alive(self, ranks: Sequence[int]) -> None:
        """Raise if the heartbeats show that any of the ranks has left the run."""
        if self.heartbeats is not None:
            _raise_if_departed(ranks, self.heartbeats.departed_ranks())

    def require_running(self, ranks: Sequence[int]) -> None:
        """Raise if the heartbeats show that any of the ranks has failed."""
        if self.heartbeats is not None:
            _raise_if_departed(ranks, self.heartbeats.failed_ranks())

    def count_call(self) -> None:
        """Increment this rank's count of communication calls."""
        self._calls += 1

    @contextmanager
    def _count_calls_as(self, count: int) -> Iterator[None]:
        """Count all communication calls within this context as a number of calls."""
        before = self._calls
        try:
            yield
        finally:
            self._calls = before + count

    def connections(self) -> PeerConnections:
        """Return the point-to-point connections to all peers, created at first use; this needs a shared store."""
        if self._peers is None:
            if self._store is None:
                raise RunError(
                    "messages with a tag of 1 or more need a store that all ranks share", "ProcessNode(store=...)"
                )
            self._peers = PeerConnections(self.rank, self.size, PrefixStore("sessions", self._store), self.timeout)
        return self._peers

    def check_peers(self, connections: PeerConnections) -> None:
        """Disconnect peers that have failed.

        Raises:
            RunError: if a background coroutine of this rank has failed, since waiting would then be futile.
        """
        if self._coroutines.error is not None:
            error = self._coroutines.error
            raise RunError(f"rank {self.rank}: a background coroutine failed: {error}") from error
        if self.heartbeats is None:
            return
        for peer, reason in self.heartbeats.failed_ranks().items():
            connections.disconnect(peer, reason)

    def has_one_coroutine(self) -> bool:
        """Return whether this worker has no background coroutine."""
        return not self._coroutines.has_background

    def peer_waits_in(self, peer: int, call: str) -> bool:
        """Return whether a peer's heartbeat shows that the peer is blocked in the named call."""
        return self.heartbeats is not None and self.heartbeats.current_activity(peer) == f"{_WAITING_IN}{call}"

    def start_call[T](
        self,
        what: str,
        begin: Callable[[], Any],
        finish: Callable[[Any], T],
        record: Callable[[float], None] | None = None,
        members: Sequence[int] | None = None,
    ) -> Work[T]:
        """Start a torch.distributed call, and return a `Work` that waits for it, traces it and explains errors."""
        self._calls += 1
        calls = self._calls
        step = self._step + 1
        start = self.now()
        try:
            work = begin()
        except (RuntimeError, ValueError) as error:
            raise self.failure(what, step, calls, start, error, members) from error

        def block() -> None:
            """Wait for the torch.distributed call, converting its errors into ones that name the rank and step."""
            try:
                with self.waiting(what):
                    work.wait()
            except RuntimeError as error:
                raise self.failure(what, step, calls, start, error, members) from error
            except QuorateError as error:
                raise make_stop_error(self.rank, step, error) from error

        def complete() -> T:
            """Record the finished call in the trace if requested, and return its result."""
            if record is not None:
                record(start)
                self.trace.busy(self.rank, "sending", start, self.now())
            return finish(work)

        return Work(complete, block)

    def failure(
        self,
        what: str,
        step: int,
        calls: int,
        start: float,
        error: Exception,
        members: Sequence[int] | None = None,
    ) -> PeerError:
        """Return the error of a failed call, which names the ranks that have failed or are late."""
        waited = self.now() - start
        cause = "there are no heartbeats"
        if self.heartbeats is not None:
            cause = self.heartbeats.diagnose(calls, members)
        text = type(error).__name__
        if str(error):
            text = str(error).splitlines()[0][:160]
        return PeerError(
            f"rank {self.rank} ({self.host}), step {step}: {what} failed {describe_wait(waited)}: {cause} [{text}]"
        )

    def compare_with_peers(self, what: str, value: int) -> dict[int, int | None]:
        """Gather one integer from each rank through the store, so that it can't be mixed up with a pending collective.

        Args:
            what: name of the value; every rank calls this once with each name.

        Returns:
            The values by rank; None for a rank that is still in a communication call that this rank never makes.
        """
        found: dict[int, int | None] = {self.rank: value}
        if self._store is None or self.heartbeats is None:
            return found
        gather = StoreGather(self._store, what, self.rank, str(value), _POLL)
        began = time.monotonic()
        ahead = dict[int, float]()
        while True:
            departed = {}
            # Heartbeats are long, and tell nothing while the others may still be on their way.
            is_late = time.monotonic() - began > _AHEAD * self.heartbeats.interval
            if is_late:
                departed = self.heartbeats.departed_ranks()
            found |= {rank: int(text) for rank, text in gather.read().items()}
            for rank in [rank for rank in range(self.size) if rank not in found]:
                if is_late and self.heartbeats.is_ahead(rank, self._calls):
                    ahead_since = ahead.setdefault(rank, time.monotonic())
                    if time.monotonic() - ahead_since > _AHEAD:
                        found[rank] = None
                elif rank in departed or time.monotonic() - began > self.timeout:
                    error = TimeoutError("it never came")
                    waited = time.monotonic() - began
                    raise self.failure(what, self._step, self._calls, self.now() - waited, error)
            if len(found) == self.size:
                return found

    @contextmanager
    def _share_position(self, describe: Callable[[], Sequence[int]]) -> Iterator[None]:
        """Add the result of a function to the heartbeats within this context."""
        if self.heartbeats is None:
            yield
            return
        before = self.heartbeats._describe_position
        self.heartbeats._describe_position = describe
        try:
            yield
        finally:
            self.heartbeats._describe_position = before

    @property
    def _are_positions_requested(self) -> bool:
        """Whether any rank has called `_request_positions`, as far as this one knows."""
        return self.heartbeats is not None and self.heartbeats._is_requested

    def _request_positions(self) -> None:
        """Ask all ranks to report each new position from now on."""
        if self.heartbeats is not None:
            self.heartbeats._request_positions()

    def _report_position(self) -> None:
        """Write a heartbeat now if a rank has asked for that."""
        if self.heartbeats is not None and self._are_positions_requested:
            self.heartbeats.post()

    def _post_to_peers(self, key: str, text: str) -> None:
        """Publish a line for `_watch_peers`, without waiting."""
        if self._store is not None:
            StoreGather(self._store, key, self.rank, text, _POLL)

    def _watch_peers(
        self, key: str, text: str, what: str
    ) -> Iterator[tuple[Mapping[int, str], Mapping[int, Sequence[int]]]]:
        """Publish a line, and then yield again and again the lines under this key and the positions, by rank.

        Args:
            what: name of the wait, for an error.
        """
        if self._store is None or self.heartbeats is None:
            yield dict.fromkeys(range(self.size), text), {}
            return
        gather = StoreGather(self._store, key, self.rank, text, _QUICK_POLL)
        began = checked = time.monotonic()
        position = self.heartbeats._describe_position()
        while True:
            positions = {}
            departed: Collection[int] = ()
            # Heartbeats are long, and tell nothing while the others may still be on their way.
            is_due = time.monotonic() - checked > self.heartbeats.interval
            if is_due:
                checked = time.monotonic()
                departed = self.heartbeats.departed_ranks().keys() - {self.rank}
            if is_due or self._are_positions_requested:
                heartbeats = self.heartbeats._read_heartbeats()
                positions = {rank: each.position for rank, each in heartbeats.items() if each.position}
            texts = gather.read()
            yield texts, positions
            if position != self.heartbeats._describe_position():  # this rank has gone on with the others
                position = self.heartbeats._describe_position()
                began = time.monotonic()
            waited = time.monotonic() - began
            if waited > self.timeout or any(rank not in texts for rank in departed):
                raise self.failure(what, self._step, self._calls, self.now() - waited, TimeoutError("it never came"))

    def restore(self, shared: Tree, own: Tree) -> tuple[int, Tree, Tree]:
        """Return the checkpoint's step and its shared and own states, as writable tensors on this node's device."""
        self._step, shared, own = self._recorder.restore(self.rank, shared, own)
        is_writable = getattr(self._recorder, "restores_writable", False)
        shared = map_tree(lambda tensor: tensor.to(self.device, copy=not is_writable), shared)
        own = map_tree(lambda tensor: tensor.to(self.device, copy=True), own)
        return self._step, shared, own

    def at_step(self, step: int) -> None:
        """Set the number of steps done, for error messages."""
        self._step = step

    def run[T](self, program: Coroutine[Any, Any, T]) -> T:
        """Run this rank's program to completion.

        Raises:
            RunError: naming the rank, host, step and call that failed, and the ranks that have failed or are late.
        """
        try:
            result = drive(program)
        except Exception as error:
            if self.heartbeats is None:
                raise
            if isinstance(error, Departed):  # this peer may have left because of another one
                cause = self.heartbeats.culprits(self._calls, ()) or error.problem
                self.heartbeats.post(failed=cause)
                raise PeerError(f"rank {self.rank} ({self.host}), step {self._step + 1}: {cause}") from error
            if isinstance(error, QuorateError):
                self.heartbeats.post(failed=error.problem)
            else:
                self.heartbeats.post(failed=f"{type(error).__name__}: {error}")
            raise
        self.trace.end(self.rank, self.now())
        return result

    def close(self) -> None:
        """Close this rank's connections, and report to the others that its program has ended."""
        self._end_sends()
        for hops in self._all_hops:
            hops.close()
        for group in self._groups.values():
            group.close()
        if self._backends is not None:
            self._backends.close()
        if self._peers is not None:
            self._peers.close()
        if self.heartbeats is not None:
            self.heartbeats.post(ended=True)
            self.heartbeats.close()
        end_idle_threads()


def _raise_if_departed(ranks: Sequence[int], left: Mapping[int, str]) -> None:
    """Raise an error if any of `ranks` is in `left`, which maps departed ranks to the reasons."""
    found = [f"rank {rank} has left: {left[rank]}" for rank in ranks if rank in left]
    if found:
        raise RuntimeError("; ".join(found))
