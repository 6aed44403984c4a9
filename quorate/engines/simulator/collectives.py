"""Collectives of simulated workers: their cost on the network, and the summation order of an all-reduce.

Floating-point addition commutes but is not associative, so a simulated sum has the bits of a real one only if it is
taken in the same order. gloo's ring cuts a tensor into one chunk per rank; the sum of chunk c starts at rank c - 1 and
collects ranks c - 2, c - 3, ... downwards, round to c. Two workers add in either order to the same bits. Above `RING`
workers the simulator adds in another order, which differs from a real ring in rounding only.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.group_node import format_ranks
from quorate.core.memory import is_large
from quorate.core.messages import Ragged, describe_message, size_in_bytes
from quorate.core.missing_gradients import empty_sum
from quorate.core.node import GatheredMessages
from quorate.engines.simulator.event_loop import EventLoop, Future
from quorate.engines.simulator.network import Network
from quorate.engines.trace import Trace

if TYPE_CHECKING:
    from quorate.engines.simulator.aliasing_checks import AliasingChecker

RING = 32
_SEGMENT_BYTES = 1 << 20  # gloo's largest segment
_PIECE = 1 << 18  # entries that are scaled at once


class PendingCollective:
    """A collective that some ranks have not called yet."""

    __slots__ = ("calls", "first", "futures", "inputs", "method")

    def __init__(self, method: str, size: int, first: int) -> None:
        self.method, self.first, self.calls = method, first, 0
        self.inputs: list[Any] = [None] * size
        self.futures: list[Future[Any] | None] = [None] * size


class CollectiveScheduler:
    """Matches the collectives of all ranks, or of a group, by the order in which each rank calls them.

    Args:
        group: the ranks of a group, which are numbered in this order; None for all.
        count_sends: callback (rank, change) that adjusts a rank's number of sends in progress, for a group's trace.
    """

    def __init__(
        self,
        loop: EventLoop,
        network: Network,
        trace: Trace,
        checker: AliasingChecker | None,
        group: Sequence[int] | None = None,
        count_sends: Callable[[int, int], None] | None = None,
    ) -> None:
        self._loop, self._network, self._trace, self._checker = loop, network, trace, checker
        self._group, self._count_sends = group, count_sends
        self._ranks: Sequence[int] = range(len(network.latency)) if group is None else group
        self._size = len(self._ranks)
        self._hops = dict[bool, float]()
        self._calls = [0] * self._size
        self._pending: dict[int, PendingCollective] = {}
        self._under_way, self._under_way_since = 0, 0.0

    def missing(self, future: Future[Any]) -> list[int]:
        """Return the ranks that have yet to call the collective that `future` waits for.

        The result is [] if the collective belongs to another group.
        """
        futures = next((each.futures for each in self._pending.values() if future in each.futures), [])
        return [rank for rank, each in zip(self._ranks, futures, strict=False) if each is None]

    def join(self, rank: int, given: Any, future: Future[Any]) -> None:
        """Add a rank's input to its next collective, which starts once the last rank has called it.

        Args:
            given: a tensor to `all_reduce`, or a message to `all_gather`.

        Raises:
            RunError: if another rank has called a different collective, or passed a different shape or dtype.
        """
        number, method = self._calls[rank], future.method
        self._calls[rank] += 1
        collective = self._pending.get(number)
        if collective is None:
            collective = self._pending[number] = PendingCollective(method, self._size, rank)
        else:
            first = collective.inputs[collective.first]
            if collective.method != method or not _are_compatible(first, given):
                raise self._mismatch_error(number, collective, rank, given, future)
        if self._checker:
            given = self._checker.copy_for_collective(self._ranks[rank], future, given)
        collective.inputs[rank], collective.futures[rank] = given, future
        collective.calls += 1
        if collective.calls == self._size:
            del self._pending[number]
            self._start(collective)

    def _start(self, collective: PendingCollective) -> None:
        """Start a collective on the simulated network, and schedule its completion.

        It is timed as a ring: n - 1 hops to gather, preceded by as many to reduce; each hop pays the latency once.
        Ragged messages go from every rank to every other one at once instead.
        """
        n, start, transport = self._size, self._loop.clock, self._network.transport
        ragged: list[int] = []
        count: float
        if isinstance(collective.inputs[0], Ragged):
            ragged = [size_in_bytes(message) for message in collective.inputs]
            count, hops = max(max((n - 1) * size, sum(ragged) - size) for size in ragged), int(n > 1)
        elif collective.method == "all_reduce":
            count, hops = 2 * (n - 1) * size_in_bytes((collective.inputs[0],)) / n, 2 * (n - 1)
        else:
            sizes = [size_in_bytes(message) for message in collective.inputs]
            count, hops = (sum(sizes) - min(sizes)) * (n > 1), n - 1
        first = collective.inputs[0] if collective.method == "all_gather" else (collective.inputs[0],)
        first_bytes = size_in_bytes(first)
        self._count_under_way(1)
        in_ring = not ragged

        def on_transferred() -> None:
            """Add the latencies once the bytes are transferred, trace the collective, and schedule its completion."""
            self._count_under_way(-1)
            hop = self._hop_latency(in_ring)
            latency = hops * hop if ragged else transport.ring_latencies(hops, first_bytes) * hop
            end = self._loop.clock + latency + transport.overhead * (n > 1)
            if ragged:
                self._trace.spread(ragged, start, end, self._group)
            else:
                self._trace.collective(round(count), hops, start, end, self._group)
            self._loop.at(end, self._complete, collective)

        framing = transport.ring_framing if self._group is None else transport.framing
        self._network.collective(count * framing, self._loop.clock, on_transferred, self._group, in_ring=in_ring)

    def _hop_latency(self, in_ring: bool) -> float:
        """Return the cached latency of one hop of a collective among these ranks, in a ring or otherwise."""
        if in_ring not in self._hops:
            self._hops[in_ring] = self._network.hop(self._ranks, in_ring=in_ring)
        return self._hops[in_ring]

    def _count_under_way(self, change: int) -> None:
        """Change the number of collectives that are under way; the ranks are busy while there are any."""
        if self._count_sends is not None:
            for rank in self._ranks if self._size > 1 else ():
                self._count_sends(rank, change)
            return
        if self._under_way == 0:
            self._under_way_since = self._loop.clock
        self._under_way += change
        if self._under_way == 0:
            self._trace.all_busy(self._under_way_since, self._loop.clock)

    def _complete(self, collective: PendingCollective) -> None:
        """Compute a collective's result, and complete the future of every rank with it."""
        futures = [future for future in collective.futures if future is not None]
        if collective.method == "all_reduce":
            scales = [future.arguments for future in futures]
            total = collective.inputs[0] if scales == [1] else ring_sum(collective.inputs, scales)
            for rank, future in zip(self._ranks, futures, strict=True):
                own = self._checker.track_received(rank, "all_reduce", (total,))[0] if self._checker else total
                self._loop.complete(future, own)
            return
        gathered = GatheredMessages(collective.inputs)
        for rank, future in zip(self._ranks, futures, strict=True):
            messages: list[Any] = gathered
            if self._checker:
                self._checker.check_inputs_unchanged(rank, future)
                messages = self._checker._track_gathered(rank, gathered)
            self._loop.complete(future, messages)

    def _mismatch_error(
        self, number: int, collective: PendingCollective, rank: int, given: Any, future: Future[Any]
    ) -> RunError:
        """Build the error for a rank whose collective call differs from the first rank's."""
        first = collective.futures[collective.first]
        assert first is not None
        alike = first.method == future.method
        called = _describe_call(
            first.method, collective.inputs[collective.first], alike or first.method == "all_reduce"
        )
        calls = _describe_call(future.method, given, alike or future.method == "all_reduce")
        group = "" if self._group is None else f" of the group of ranks {format_ranks(self._group)}"
        return RunError(
            f"collective {number + 1}{group} differs between ranks:"
            f" rank {self._ranks[rank]} calls {calls} at {future.place},"
            f" rank {self._ranks[collective.first]} called {called} at {first.place}",
            "all ranks must call the same collectives, in the same order, on tensors of equal shape and dtype",
        )


def _are_compatible(first: Any, given: Any) -> bool:
    """Return whether two inputs can take part in the same collective; only ragged messages may differ in size."""
    if isinstance(first, Tensor):
        return bool(first.shape == given.shape and first.dtype == given.dtype)
    return isinstance(first, Ragged) or size_in_bytes(first) == size_in_bytes(given)


def _describe_call(method: str, given: Any, with_sizes: bool) -> str:
    """Return a collective's name, followed by a description of its input tensors if `with_sizes`."""
    return f"{method}({describe_message((given,) if isinstance(given, Tensor) else given)})" if with_sizes else method


def chunk_length(numel: int, element_size: int, size: int) -> int:
    """Return the number of elements in one rank's chunk in gloo's ring over `size` ranks."""
    total = numel * element_size
    segments = max(-(-total // _SEGMENT_BYTES), 2 * size)
    per_rank = -(-segments // size)
    segment = -(-total // (per_rank * size))
    return per_rank * -(-segment // element_size)


def ring_sum(tensors: Sequence[Tensor], scales: Sequence[float] | None = None) -> Tensor:
    """Add tensors of one shape, one per rank, in the order in which gloo's ring adds them.

    Args:
        scales: the factor of each tensor; None for 1.

    Returns:
        A new tensor of the same shape and dtype; the given ones are not written to.
    """
    size = len(tensors)
    if scales is None or all(scale == 1 for scale in scales):
        scales = [1] * size
    if size > RING:
        return _sum_in_rank_order(tensors, scales)
    if size > 1 and is_large(tensors[0].nbytes):
        return _ring_sum_in_pieces(tensors, scales)
    tensors = [tensor if scale == 1 else tensor * scale for tensor, scale in zip(tensors, scales, strict=True)]
    if size <= 2:
        return tensors[0].clone() if size == 1 else tensors[0] + tensors[1]
    flat = [tensor.reshape(-1) for tensor in tensors]
    length = chunk_length(flat[0].numel(), flat[0].element_size(), size)
    total = flat[0].new_empty(flat[0].shape)
    for chunk in range(size):
        place = slice(chunk * length, (chunk + 1) * length)
        part = total[place].copy_(flat[chunk - 1][place])
        for back in range(2, size + 1):
            part += flat[(chunk - back) % size][place]
    return total.view(tensors[0].shape)


def _ring_sum_in_pieces(tensors: Sequence[Tensor], scales: Sequence[float]) -> Tensor:
    """Return the same result as `ring_sum`, computed in pieces to avoid a scaled copy of each tensor."""
    flat, size = [tensor.reshape(-1) for tensor in tensors], len(tensors)
    length, total = chunk_length(flat[0].numel(), flat[0].element_size(), size), torch.empty_like(flat[0])
    for chunk in range(size):
        end = min((chunk + 1) * length, len(total))
        for first in range(chunk * length, end, _PIECE):
            place = slice(first, min(first + _PIECE, end))
            for back in range(1, size + 1):
                rank = (chunk - back) % size
                term = flat[rank][place] if scales[rank] == 1 else flat[rank][place] * scales[rank]
                (total[place].copy_ if back == 1 else total[place].add_)(term)
    return total.view(tensors[0].shape)


def _sum_in_rank_order(tensors: Sequence[Tensor], scales: Sequence[float]) -> Tensor:
    """Return the scaled sum in rank order; tensors that are rows of one matrix are summed by one matrix product."""
    total = empty_sum(tensors[0])
    first, size = 0, len(tensors)
    while first < size:
        count, tensor = _count_adjacent_rows(tensors, first), tensors[first]
        if count > 1:
            rows = tensor.as_strided((count, tensor.numel()), (tensor.numel(), 1))
            total += (rows.new_tensor(scales[first : first + count]) @ rows).view(total.shape)
        else:
            total.add_(tensor, alpha=scales[first])
        first += count
    return total


def _count_adjacent_rows(tensors: Sequence[Tensor], first: int) -> int:
    """Return how many tensors, starting at index `first`, are adjacent in one storage, like the rows of a matrix."""
    tensor, count, size = tensors[first], 1, len(tensors)
    step, start = tensor.nbytes, tensor.data_ptr()
    if first + 1 == size or tensors[first + 1].data_ptr() != start + step:
        return 1
    if tensor.is_floating_point() and tensor.is_contiguous() and step:
        storage = tensor.untyped_storage()
        room = (storage.data_ptr() + storage.nbytes() - start) // step
        while count < min(room, size - first) and tensors[first + count].data_ptr() == start + count * step:
            count += 1
    return count
