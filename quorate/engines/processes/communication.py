"""Messages and collectives of a real worker, among all ranks or those of a group.

All-reduces and messages of tag 0 use a process group; if all ranks are on one machine, their all-reduces go through
shared memory. Messages of any other tag use a connection of the two workers alone, which survives the failure of a
third (`PeerConnections`); so do all-gathers of up to 32 workers, which are faster there than by gloo.

On GPUs, only collectives use NCCL. It serialises point-to-point messages, so two workers that both receive first would
deadlock. Those messages go through host memory and gloo.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from datetime import timedelta
from functools import partial
from typing import Any, NoReturn, Protocol

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.distributed_c10d import Store

from quorate.core.errors import QuorateError, RunError
from quorate.core.group_node import no_such_rank
from quorate.core.messages import Message, Ragged, as_ragged, size_in_bytes, validate_ragged
from quorate.core.node import MAX_FULL_MESH, Departed, Node
from quorate.core.warning_kinds import SpeedLimit, issue_warning
from quorate.engines import PeerError, make_stop_error
from quorate.engines.processes import one_machine
from quorate.engines.processes.coroutines import OrderedCompletion, Work, completed_work
from quorate.engines.processes.gpus import GpuCollective, to_cpu, to_expected_devices, to_meta
from quorate.engines.processes.owner_hops import GroupHops, Hops
from quorate.engines.processes.packing import (
    GroupReceive,
    GroupSend,
    concatenate_bytes,
    gather_ragged,
    pack,
    split,
    type_signature,
    unpack,
)
from quorate.engines.processes.point_to_point import GATHER_TAG, GROUP_TAG, PeerConnections
from quorate.engines.processes.shared_memory import SUMMED
from quorate.engines.processes.small_gather import SmallGather, is_small, list_rounds
from quorate.engines.processes.standstill import StandstillCheck, WaitingWorker, describe_send
from quorate.engines.processes.two_hops import TwoHops
from quorate.engines.processes.unawaited_sends import UnawaitedSends
from quorate.engines.trace import Trace


def _block(work: Work[Any]) -> None:
    """Wait for a `Work` to complete, discarding its result."""
    work.wait()


_CLOSE_TIMEOUT = 10.0  # seconds for messages that are still being sent when the program has ended
_CHECK_INTERVAL = 1.0  # seconds of waiting for a message after which a rank checks whether its peers are alive


class Worker(Node, WaitingWorker, Protocol):
    """The interface that `Communication` needs from a worker's top-level (all-ranks) node."""

    device: torch.device
    timeout: float
    trace: Trace
    between_gpus: bool
    """Whether collectives go from GPU to GPU, by NCCL."""
    pads_ragged: bool
    """Whether ragged messages are gathered over the process group, padded."""
    message_timeout: timedelta | None
    """The timeout for point-to-point messages over the process group; None for the group's default."""
    liveness_delay: float
    """Seconds from the start of a send or receive until `require_running` is first called for it."""

    @property
    def store(self) -> Store:
        """The store that all ranks share."""

    @property
    def progress(self) -> tuple[int, int]:
        """The current step, from 1, and the number of communication calls that were started."""

    def waiting(self, what: str) -> AbstractContextManager[None]:
        """Run deferred computations, then let the worker's other coroutines run while this one waits."""

    def count_call(self) -> None:
        """Count a communication call; heartbeats carry this count, to show whether a rank is late."""

    def start_call[T](
        self,
        what: str,
        begin: Callable[[], Any],
        finish: Callable[[Any], T],
        record: Callable[[float], None] | None = None,
        members: Sequence[int] | None = None,
    ) -> Work[T]:
        """Start a call on a process group.

        Args:
            what: name of the call, for error messages.
            begin: starts the call, and returns torch's work handle.
            finish: returns the result, given torch's work handle.
            record: adds the call to the trace, given the time at which it started.
            members: the ranks that take part; None for all.
        """

    def connections(self) -> PeerConnections:
        """Return the point-to-point connections to all other workers.

        Raises:
            RunError: if such connections are not possible.
        """

    def check_peers(self, connections: PeerConnections) -> None:
        """Disconnect peers that have failed."""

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

    def connect_group[T](self, connect: Callable[[], T]) -> T:
        """Call `connect`, which connects a subgroup's process group on its own thread, and return its result."""

    def _connect_hops(self, ranks: tuple[int, ...], rank: int) -> TwoHops:
        """Begin to connect some ranks for the two hops; this worker has the number `rank` among them."""

    def _connect_owner_hops(self, ranks: tuple[int, ...], rank: int, number: int) -> Hops | None:
        """Connect some ranks anew; return None on all of them if one has failed to."""

    def require_alive(self, ranks: Sequence[int]) -> None:
        """Raise an error if any of the ranks has failed, or its program has ended."""

    def require_running(self, ranks: Sequence[int]) -> None:
        """Raise an error if any of the ranks has failed."""


class Communication:
    """Mixin that implements messages and collectives, for a worker's node or a group node.

    Args:
        worker: the worker's top-level node, which spans all ranks.
        members: global ranks of the members; this object numbers them in this order, from 0.
        tag_offset: offset added to the tags of messages on point-to-point connections, which all groups share.
    """

    rank: int
    size: int
    supports_point_to_point: bool

    def _init_communication(self, worker: Worker, members: Sequence[int], tag_offset: int = 0) -> None:
        """Bind the mixin to a worker and a group's ranks; only a group of all ranks may use shared memory."""
        self._worker, self._members, self._tag_offset = worker, members, tag_offset
        self.between_gpus = worker.between_gpus
        self._memory = one_machine.in_use() if len(members) == dist.get_world_size() else None
        self._to_itself: deque[Message] = deque()
        self._gathers = OrderedCompletion()
        self._unawaited = UnawaitedSends()
        self._hops: TwoHops | None = None
        self._hop_errors: list[str] | None = None
        self._owner_meshes = 0

    def _process_group(self, device: torch.device) -> Any:
        """Return torch's process group for tensors on a device; None for the default one."""
        return None

    def _renumber_departure(self, departed: Departed) -> Departed:
        """Translate the global rank in a `Departed` error into this node's own numbering."""
        return departed

    # Messages between two workers: of tag 0 over the process group, of other tags over a connection of their own.

    def send(self, dst: int, message: Message, tag: int = GROUP_TAG) -> Work[None]:
        """Start a send to rank `dst`: by the process group for `GROUP_TAG`, else by a point-to-point connection."""
        if not 0 <= dst < self.size:  # gloo would crash
            raise no_such_rank(self, "sends to", dst)  # type: ignore[arg-type]
        validate_ragged(message, tag)
        if tag != GROUP_TAG:
            self._worker.count_call()
            return self._send_to_peer(dst, message, tag)
        if dst == self.rank:
            self._to_itself.append(message)
            return completed_work(None)
        worker, peer = self._worker, self._members[dst]
        if worker.device.type == "cuda":
            message = to_cpu(message)
        self._unawaited.release()
        return worker.start_call(
            f"send to rank {peer}",
            lambda: GroupSend(
                message,
                dst,
                self._unawaited,
                self._make_liveness_check(dst),
                self._process_group,
                worker.message_timeout,
            ),
            lambda _: None,
            lambda start: worker.trace.record_send(worker.rank, peer, size_in_bytes(message), start, worker.now()),
            self._members,
        )

    def _end_sends(self) -> None:
        """Wait for the sends over the process group that nobody has awaited, before it is destroyed."""
        self._unawaited.close()
        if self._unawaited.thread is not None:
            self._unawaited.thread.join(_CLOSE_TIMEOUT)

    def recv(self, src: int | None, like: Message, tag: int = GROUP_TAG) -> Work[tuple[int, Message]]:
        """Start receiving from rank `src`, or any rank if None; the result is (source rank, message)."""
        if src is not None and not 0 <= src < self.size:
            raise no_such_rank(self, "receives from", src)  # type: ignore[arg-type]
        validate_ragged(like, tag)
        if tag != GROUP_TAG:
            return self._receive_from_peer(src, like, tag)
        if src == self.rank:
            return Work(self._receive_from_itself)
        on_gpu = self._worker.device.type == "cuda"
        expected = to_meta(like) if on_gpu else like
        return self._worker.start_call(
            f"recv from {self._describe_source(src)}",
            lambda: GroupReceive(
                *(expected, src, self._make_liveness_check(src), self._process_group, self._members),
                self._worker.message_timeout,
            ),
            lambda receive: (
                receive.src,
                to_expected_devices(receive.message(), like) if on_gpu else receive.message(),
            ),
            members=self._members,
        )

    def _make_liveness_check(self, peer: int | None) -> Callable[[], None]:
        """Return a function that raises an error if `peer` has failed, or if any peer has when `peer` is None.

        The function does nothing until the worker's `liveness_delay` has passed.
        """
        peers = [rank for rank in range(self.size) if rank != self.rank] if peer is None else [peer]
        worker, ranks = self._worker, [self._members[each] for each in peers]
        due = time.monotonic() + worker.liveness_delay

        def check() -> None:
            if time.monotonic() >= due:
                worker.require_running(ranks)

        return check

    def _describe_source(self, src: int | None) -> str:
        """Return "rank N" with the sender's global rank, or "any rank", for error messages."""
        return "any rank" if src is None else f"rank {self._members[src]}"

    def _receive_from_itself(self) -> tuple[int, Message]:
        """Return this rank and the oldest message that it sent to itself; raise if there is none."""
        if not self._to_itself:
            raise RunError(f"rank {self._worker.rank} waits for a message from itself that it has not sent")
        return self.rank, self._to_itself.popleft()

    def _send_to_peer(self, dst: int, message: Message, tag: int) -> Work[None]:
        """Start sending a tagged message over the point-to-point connection to `dst`, and trace it."""
        worker, peer = self._worker, self._members[dst]
        connections, start = worker.connections(), worker.now()
        if dst == self.rank:
            connections.mailbox.put(peer, tag + self._tag_offset, message)
            return completed_work(None)
        if worker.device.type == "cuda":
            message = to_cpu(message)
        try:
            wait = connections.send(peer, message, tag + self._tag_offset, self._make_liveness_check(dst))
        except Departed as error:
            return Work(lambda: None, partial(_raise, self._renumber_departure(error)))
        size = size_in_bytes(message)
        worker.trace.record_send(worker.rank, peer, size, start, worker.now())  # here, as it may not be awaited

        def block() -> None:
            """Wait for the send, converting the rank in a `Departed` error to this group's numbering."""
            with worker.waiting(describe_send(peer, tag)):
                try:
                    wait()
                except Departed as error:
                    raise self._renumber_departure(error) from error

        return Work(lambda: worker.trace.busy(worker.rank, "sending", start, worker.now()), block)

    def _receive_from_peer(self, src: int | None, like: Message, tag: int) -> Work[tuple[int, Message]]:
        """Announce a tagged receive to the mailbox, and return a `Work` for the source rank and the message."""
        worker, peer = self._worker, None if src is None else self._members[src]
        connections, start, progress = worker.connections(), worker.now(), worker.progress
        connections.open()
        connections.mailbox.expect(peer, tag + self._tag_offset, type_signature(like), like)
        what = f"recv from {self._describe_source(src)} (tag {tag})"

        def receive() -> tuple[int, Message]:
            """Poll the mailbox until the message arrives; raise on a deadlock, a departed peer or a timeout."""
            standstill: StandstillCheck | None = None
            step = progress[0]
            since = worker.now()  # not `start`, since the script may have validated meanwhile
            while True:
                try:
                    with worker.waiting(what):
                        received = connections.mailbox.take(
                            peer, tag + self._tag_offset, like, _CHECK_INTERVAL, self._members
                        )
                    if received is None and peer is not None:
                        standstill = standstill or StandstillCheck(
                            worker, connections.mailbox, peer, tag + self._tag_offset
                        )
                        standstill.check()
                except Departed as error:
                    raise self._renumber_departure(error) from error
                except RunError:
                    raise
                except QuorateError as error:
                    raise make_stop_error(worker.rank, progress[0], error) from error
                if received is not None:
                    message = to_expected_devices(received[1], like) if worker.device.type == "cuda" else received[1]
                    return self._members.index(received[0]), message
                worker.check_peers(connections)
                if worker.progress[0] != step:  # a service in the background waits while the training goes on
                    step, since = worker.progress[0], worker.now()
                if worker.now() - since > worker.timeout:
                    timeout = TimeoutError(f"no message within {worker.timeout:g} s")
                    raise worker.failure(what, *progress, start, timeout, self._members)

        return Work(receive)

    # Collectives.

    def _needs_host_copy(self, message: Message) -> bool:
        """Return whether a collective must copy tensors to host memory, because NCCL can't carry all of them."""
        if not any(each.is_cuda for each in message):
            return False
        return not self.between_gpus or not all(each.is_cuda for each in message)

    def all_reduce(self, tensor: Tensor, scale: float = 1.0) -> Work[Tensor]:
        """Sum over all workers; the result is written into `tensor`."""
        if scale != 1:
            tensor.mul_(scale)
        sent = tensor
        if self._needs_host_copy((tensor,)):
            sent = tensor.cpu()
        count = round(2 * (self.size - 1) * size_in_bytes((tensor,)) / self.size)
        return self._worker.start_call(
            "all_reduce",
            partial(self._start_all_reduce, sent),
            lambda _: tensor if sent is tensor else tensor.copy_(sent),
            lambda _: self._trace_collective(count, 2 * (self.size - 1)),
            self._members,
        )

    def _start_all_reduce(self, tensor: Tensor) -> Any:
        """Start an in-place sum over the group, through shared memory if possible, else by torch.distributed."""
        memory = self._memory
        if memory is not None and tensor.device.type == "cpu" and tensor.dtype in SUMMED and tensor.numel():
            return memory.all_reduce(tensor)
        work = dist.all_reduce(tensor, group=self._process_group(tensor.device), async_op=True)
        return self._awaitable(work, tensor.device)

    def _broadcast(self, tensor: Tensor) -> Work[Tensor]:
        """Overwrite a contiguous tensor with that of rank 0."""
        sent = tensor.cpu() if self._needs_host_copy((tensor,)) else tensor

        def begin() -> Any:
            group = self._process_group(sent.device)
            work = dist.broadcast(sent.view(-1).view(torch.uint8), group=group, async_op=True, group_src=0)
            return self._awaitable(work, sent.device)

        return self._worker.start_call(
            "broadcast", begin, lambda _: tensor if sent is tensor else tensor.copy_(sent), members=self._members
        )

    def _show_terms(self, tensor: Tensor, count: int) -> Work[list[Tensor]]:
        """Return each worker's tensor from `zeros` without a copy, for a sum of the first `count` entries.

        It needs shared memory. The caller must know by a later call when the others have read its tensor.
        """
        assert self._memory is not None
        return self._worker.start_call(
            "all_reduce",
            partial(self._memory.show, tensor),
            lambda shown: [each[:count] for each in shown.get_terms()],
            lambda _: self._trace_collective((self.size - 1) * count * tensor.element_size(), self.size - 1),
            self._members,
        )

    def zeros(self, numel: int, like: Tensor) -> Tensor:
        """Return a zero tensor (numel,) that is fastest to all-reduce: in shared memory, if that is in use.

        Args:
            like: a tensor with the desired dtype and device.
        """
        if self._memory is not None and like.device.type == "cpu" and like.dtype in SUMMED and numel:
            return self._memory.zeros(numel, like.dtype)
        return torch.zeros(numel, dtype=like.dtype, device=like.device)

    def all_gather(self, message: Message, like: Message | None = None) -> Work[list[Message]]:
        """All-gather a message over the process group, which needs equal sizes, or over point-to-point connections."""
        if self._needs_host_copy(message):
            work = self.all_gather(to_cpu(message), None if like is None else to_meta(like))
            return Work(lambda: [to_expected_devices(each, message) for each in work.wait()], lambda: _block(work))
        if isinstance(message, Ragged) and self._worker.pads_ragged:
            return gather_ragged(self._gather_over_group, message, like)
        sent_to_peers = self._as_sent_to_peers(message, like)
        if sent_to_peers is not None:
            self._worker.count_call()
            return self._gather_from_peers(sent_to_peers, None if like is None else Ragged(like))
        return self._gather_over_group(message)

    def _gather_numbers(self, own: Tensor) -> Tensor:
        """All-gather a tensor (k,) in host memory, and return those of all ranks (n, k)."""
        if not is_small(own, self.size):
            return torch.stack([each for (each,) in self.all_gather((own,)).wait()])
        timeout = timedelta(seconds=self._worker.timeout)
        call: Work[Tensor] = self._worker.start_call(
            "all_gather",
            lambda: SmallGather(own, self._process_group(own.device) or dist.group.WORLD, timeout),
            SmallGather.result,
            lambda _: self._trace_collective((self.size - 1) * own.nbytes, sum(map(len, list_rounds(self.size)))),
            self._members,
        )
        return call.wait()

    def _gather_over_group(self, message: Message) -> Work[list[Message]]:
        """Start an all-gather of equally sized messages through the process group, each packed into one tensor."""
        packed = pack(message)
        buffers = [torch.empty_like(packed) for _ in range(self.size)]
        return self._worker.start_call(
            "all_gather",
            lambda: self._awaitable(
                dist.all_gather(buffers, packed, group=self._process_group(packed.device), async_op=True), packed.device
            ),
            lambda _: [unpack(buffer, message) for buffer in buffers],
            lambda _: self._trace_collective((self.size - 1) * size_in_bytes(message), self.size - 1),
            self._members,
        )

    def all_to_all(self, messages: Sequence[Message], like: Sequence[Message]) -> Work[list[Message]]:
        """Send one message to each worker, and return each worker's message to this one, in one collective call.

        Args:
            messages: the message for each rank; a message may have no tensors.
            like: tensors of the shapes and dtypes that are expected from each rank; this one's own message is returned.
        """
        device = torch.device("cpu")
        if self.between_gpus:
            device = self._worker.device
        leaving = [0 if rank == self.rank else size_in_bytes(each) for rank, each in enumerate(messages)]
        coming = [0 if rank == self.rank else size_in_bytes(each) for rank, each in enumerate(like)]
        sent = concatenate_bytes(
            [each.to(device) for rank, message in enumerate(messages) if rank != self.rank for each in message], device
        )
        received = torch.empty(sum(coming), dtype=torch.uint8, device=device)

        def begin() -> Any:
            group = self._process_group(device)
            if group is None:
                work = dist.all_to_all_single(received, sent, coming, leaving, async_op=True)
            else:  # a backend lacks the method that `all_to_all_single` calls in newer versions of torch
                work = group.alltoall_base(received, sent, coming, leaving, dist.AllToAllOptions())
            return self._awaitable(work, device)

        def finish(_: Any) -> list[Message]:
            """Split the received buffer into one message per rank, using this rank's own message unchanged."""
            results = list(messages)
            for rank, part in enumerate(received.split(coming)):
                if rank == self.rank:
                    continue
                pairs = zip(split(part, like[rank]), like[rank], strict=True)
                results[rank] = tuple(
                    each if expected.is_meta else each.to(expected.device) for each, expected in pairs
                )
            return results

        return self._worker.start_call(
            "all_to_all",
            begin,
            finish,
            lambda _: self._trace_collective(sum(leaving), self.size - 1),
            self._members,
        )

    def _open_hops(self, ranks: Sequence[int] | None = None) -> Callable[..., Work[list[Message]]]:
        """Begin to connect for the collective of two hops, and return the `StartHops` of some ranks."""
        if self._hops is None:
            self._hops = self._worker._connect_hops(tuple(self._members), self.rank)
        hops = self._hops

        def start(
            parts: Sequence[Message],
            combine: Callable[[list[Message]], Message],
            like: Sequence[Message],
            lane: int,
            wait: Callable[[], None] | None = None,
        ) -> Work[list[Message]]:
            own = self.rank if ranks is None else ranks.index(self.rank)
            size = sum(map(size_in_bytes, parts)) - size_in_bytes(parts[own])
            size += (len(parts) - 1) * size_in_bytes(like[own])
            return self._worker.start_call(
                "reduce_scatter" if any(like) else "all_gather",
                partial(hops.start, parts, combine, like, wait, ranks),
                lambda call: call.result(),
                lambda _: self._trace_collective(size, 2 * (len(parts) - 1)),
                self._members,
            )

        return start

    def _are_hops_connected(self) -> bool:
        """Return whether all ranks have got the connections of `_open_hops`; the first call waits for all of them."""
        assert self._hops is not None
        if self._hop_errors is None:
            what = "connect"
            start = self._worker.now()
            try:
                with self._worker.waiting(what):
                    self._hop_errors = self._hops.gather_errors()
            except (OSError, RuntimeError) as error:
                raise self._worker.failure(what, *self._worker.progress, start, error, self._members) from error
            if self._hop_errors and self.rank == 0:
                issue_warning(
                    SpeedLimit(
                        f"the processes can't open TCP connections of their own: {'; '.join(self._hop_errors)}. Their"
                        " changes go through the process group instead, which is slower; GLOO_SOCKET_IFNAME chooses the"
                        " network interface"
                    ),
                    stacklevel=2,
                )
        return not self._hop_errors

    def _open_owner_hops(self) -> Hops:
        """Return new hops between the members, over connections of their own if possible; all must call this."""
        hops = None
        if 1 < self.size <= MAX_FULL_MESH:
            self._owner_meshes += 1
            connect = partial(self._worker._connect_owner_hops, tuple(self._members), self.rank, self._owner_meshes)
            hops = self._wait_for_hops(connect)
        return hops or GroupHops(self)

    def _wait_for_hops[T](self, wait: Callable[[], T], sent_bytes: int = 0) -> T:
        """Return the result of a wait for such hops; its failure names the ranks that have failed or are late."""
        what = "reduce_scatter"
        self._worker.count_call()
        start = self._worker.now()
        try:
            with self._worker.waiting(what):
                result = wait()
        except (OSError, RuntimeError) as error:
            raise self._worker.failure(what, *self._worker.progress, start, error, self._members) from error
        if sent_bytes:
            self._trace_collective(sent_bytes, 2 * (self.size - 1))
        return result

    def _get_arrivals(self) -> list[float]:
        """Return the seconds that each rank's part has taken in a first hop, while the parts are being combined."""
        assert self._hops is not None
        return self._hops.mesh.arrivals

    def _awaitable(self, work: Any, device: torch.device) -> Any:
        """Wrap torch's work handle so that `wait` blocks until the call is complete, on GPUs too."""
        if device.type != "cuda":
            return work
        return GpuCollective(work, partial(self._worker.require_running, self._members), self._worker.timeout)

    def _as_sent_to_peers(self, message: Message, like: Message | None) -> Ragged | None:
        """Convert a message for a point-to-point all-gather; None if the process group must carry it."""
        if isinstance(message, Ragged):
            return message
        connected = like is not None and self.supports_point_to_point and self.size <= MAX_FULL_MESH
        return as_ragged(message) if connected else None

    def _gather_from_peers(self, message: Ragged, like: Message | None) -> Work[list[Message]]:
        """All-gather by sending to every other rank directly.

        Gathers complete in the order in which they were started.
        """
        device, others = message[0].device, [rank for rank in range(self.size) if rank != self.rank]
        expected = like if like is not None else Ragged(tensor[:0] for tensor in message)
        receives = {rank: self._receive_from_peer(rank, expected, GATHER_TAG) for rank in others}
        own = Ragged(tensor.cpu() for tensor in message)
        sends = [self._send_to_peer(rank, own, GATHER_TAG) for rank in others]
        gathered: dict[int, Message] = {self.rank: message}
        progress, start = self._worker.progress, self._worker.now()

        def complete() -> None:
            """Collect every peer's message on the device and wait for the sends; raise if a peer has left."""
            try:
                for rank, receive in receives.items():
                    gathered[rank] = Ragged(tensor.to(device) for tensor in receive.wait()[1])
                for send in sends:
                    send.wait()
            except Departed as error:
                raise self._worker.failure("all_gather", *progress, start, error, self._members) from error

        number = self._gathers.add(complete)
        return Work(lambda: [gathered[rank] for rank in range(self.size)], partial(self._gathers.wait, number))

    def _trace_collective(self, size: int, messages: int) -> None:
        """Add a collective's bytes and messages to the trace, counted as for a ring algorithm."""
        if self.size > 1:
            trace, rank = self._worker.trace, self._worker.rank
            trace.sent_bytes[rank] += size
            trace.received_bytes[rank] += size
            trace.sent_messages[rank] += messages
            link = trace.links.setdefault((rank, self._members[(self.rank + 1) % self.size]), [0, 0])
            link[0] += size
            link[1] += messages


def _raise(error: Exception) -> NoReturn:
    raise error
