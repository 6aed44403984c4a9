"""Sparse collectives: all-reduce algorithms for vectors of which each worker sends only a few entries or bits.

A sparse collective is a function in a file of its name, `(node, mine: SparseMessage) -> SparseSum`. The same file has
`cost(n, load, latency, rate)`: the seconds that it should take between n workers whose links are equal and otherwise
idle. All workers get bit-identical results, on the simulator and on real processes.

The messages of each collective have their own tag, so that several collectives may run at once; all workers start them
in the same order.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol
from weakref import WeakKeyDictionary

import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.group_node import rank_in_run
from quorate.core.messages import RAGGED_BYTES, Message, Ragged, require_shapes, size_in_bytes
from quorate.core.node import Node, once_in_simulation
from quorate.core.prng import StepContext
from quorate.exchange import collectives
from quorate.exchange.codecs import Codec
from quorate.exchange.codecs.chain import Chain
from quorate.exchange.codecs.common.properties import keeps_residual
from quorate.exchange.codecs.common.sparsifier import Sparsifier, count
from quorate.exchange.codecs.error_feedback import (
    entries,
    find_quantizer,
    find_sparsifier,
    unwrap_codecs,
)
from quorate.exchange.encoding import index_coding

AT_ONCE = 16
"""The largest number of sparse collectives of a worker that may run at once."""
TAGS = range((1 << 20) - AT_ONCE, 1 << 20)
"""The message tags reserved for sparse collectives, which no program may use."""

_ROW_COUNT = 4  # bytes of the number of rows that a chain sends after a head of any length


class Entries(NamedTuple):
    """A sparse vector: distinct ascending int64 indices (k,), and their values (k,)."""

    indices: Tensor
    values: Tensor


class Load(NamedTuple):
    """The expected size of the messages of a sparse collective, known in advance and equal on all workers.

    Args:
        d: number of entries of the vector.
        width: bytes per entry.
        entries: number of entries that a worker sends.
        message_bytes: bytes of a worker's encoded message.
    """

    d: int
    width: int
    entries: int
    message_bytes: float

    @property
    def dense(self) -> int:
        """The bytes of the whole vector."""
        return self.d * self.width


@dataclass(frozen=True)
class SparseMessage:
    """One worker's message in a sparse collective, and how to decode the messages of all.

    Args:
        message: the encoded update.
        like: tensors of the shapes that all workers' messages have; of `Ragged` ones, the largest.
        share: this worker's weight in the sum.
        codec: the codec of all messages.
        update: this worker's update (d,); its memory may be reused.
        at: the step context.
        weights: one weight per worker, summing to 1; None: all equal.
        is_cleared: whether the codec has set the update to zero.
    """

    message: Message
    like: Message
    share: float
    codec: Codec
    update: Tensor
    at: StepContext
    weights: Sequence[float] | None = None
    is_cleared: bool = False

    def total(self, messages: Sequence[Message]) -> Tensor:
        """Return the weighted sum (d,) of the decoded messages of all workers, which are in the order of ranks."""

        def add_up() -> Tensor:
            """Validate and decode all messages, and return their weighted sum."""
            checked = list(require_shapes(messages, self.like, self.codec))
            weights = [1 / len(messages)] * len(messages) if self.weights is None else self.weights
            if (
                self.update.is_cpu
                and self.update.is_contiguous()
                and (found := find_quantizer(self.codec, len(self.update)))
            ):
                quantizer, scale = found
                total = torch.empty_like(self.update) if self._holds_message else self.update
                quantizer.sum_into(total, checked, [weight * scale for weight in weights])
                return total
            total = self.zeros()
            for rank, (head, *side) in enumerate(checked):
                self.codec.add(total, head, tuple(side), weights[rank], self.at._replace(rank=rank))
            return total

        return once_in_simulation(messages, add_up, self.codec, SparseMessage, self.weights)

    def entries(self) -> Entries:
        """Return the decoded entries of this worker's own message, not yet weighted."""
        head, *side = self.message
        return Entries(*entries(self.codec, head, tuple(side), self.update, self.at))

    def zeros(self) -> Tensor:
        """Return a zero vector (d,), reusing the update's memory unless the message uses it; call this only once."""
        if self._holds_message:
            return torch.zeros_like(self.update)
        return self.update if self.is_cleared else self.update.zero_()

    @property
    def _holds_message(self) -> bool:
        """Whether the message uses the update's memory."""
        memory = self.update.untyped_storage().data_ptr()
        return any(tensor.untyped_storage().data_ptr() == memory for tensor in self.message)

    def load(self) -> Load:
        """Return the size of the messages."""
        return estimate_load(self.codec, self.update)

    @property
    def has_error_feedback(self) -> bool:
        """Whether the worker's residual takes entries that the collective drops."""
        return keeps_residual(self.codec)


class SparseSum(NamedTuple):
    """The result of a sparse collective.

    Args:
        total: the sum (d,), read-only.
        left: entries of this worker that the collective has dropped from the total; they go into its residual.
    """

    total: Tensor
    left: Entries | None = None


class SparseCollective(Protocol):
    """An all-reduce of sparse vectors."""

    def __call__(self, node: Node, mine: SparseMessage, /) -> Awaitable[SparseSum]:
        """Sum the entries that all workers send, each multiplied by its worker's weight."""


class SparseCost(Protocol):
    """The time of a sparse collective, in closed form."""

    def __call__(self, n: int, load: Load, latency: float, rate: float) -> float:
        """Return the predicted seconds of a sparse collective.

        Args:
            n: number of workers.
            load: the size of their messages; the workers' choices of entries are assumed to be independent.
            latency: seconds one way between two workers.
            rate: bytes per second that each worker can send, and receive at the same time.
        """


def lossy[F: Callable[..., Any]](collective: F) -> F:
    """Declare that a sparse collective drops entries from the sum, so that it needs error feedback."""
    collective.lossy = True  # type: ignore[attr-defined]
    return collective


def is_lossy(collective: Any) -> bool:
    """Return whether a sparse collective is declared to drop entries from the sum."""
    return bool(getattr(getattr(collective, "func", collective), "lossy", False))


def _for_quantizers[F: Callable[..., Any]](collective: F) -> F:
    """Declare that a collective sums the blocks of a quantiser, not the entries of a sparsifier."""
    collective.sums_blocks = True  # type: ignore[attr-defined]
    return collective


def _sums_blocks(collective: Any) -> bool:
    """Return whether a collective is declared by `_for_quantizers`."""
    return bool(getattr(getattr(collective, "func", collective), "sums_blocks", False))


def find_sparse_cost_function(collective: Any) -> SparseCost | None:
    """Return the `cost` function defined in a sparse collective's module; None if there is none."""
    return collectives.find_cost_function(collective)  # type: ignore[return-value]


def sends_entries(codec: Codec) -> bool:
    """Return whether a codec's messages are sparse (values and indices), i.e. it begins with a sparsifier."""
    return find_sparsifier(codec) is not None


def estimate_load(codec: Codec, like: Tensor) -> Load:
    """Estimate the message size of a codec that begins with a sparsifier, for updates shaped like `like` (d,).

    If messages differ in length, the number of entries is taken from the sparsifier's ratio, as after a warm-up.
    """
    first, *rest = unwrap_codecs(codec)
    assert isinstance(first, Sparsifier)
    meta, width = like.to("meta"), like.element_size()
    if first.exact:
        emitted = (first if not rest else Chain((first, *rest))).emits(meta)
        return Load(len(like), width, first.at_most(len(like)), size_in_bytes(emitted))
    ratio = getattr(first, "ratio", None)
    k = first.at_most(len(like)) if ratio is None else count(ratio, len(like))
    values = Chain(tuple(rest)).emits(torch.empty(k, dtype=like.dtype, device="meta"))
    message_bytes = size_in_bytes(values) + index_coding.size(k, len(like)) + (_ROW_COUNT if rest else 0)
    return Load(len(like), width, k, message_bytes)


def density(share: float, workers: int) -> float:
    """Return the expected density of a sum of sparse vectors, if each worker sends the fraction `share` of the entries.

    The workers' choices of entries are assumed to be independent.
    """
    return 1.0 - (1.0 - share) ** workers


@contextmanager
def next_tag(node: Node) -> Iterator[int]:
    """Reserve the message tag of the next sparse collective within the context; it is the same on all workers.

    Raises:
        RunError: if too many sparse collectives are running.
    """
    started, running = _RUNNING.setdefault(node, ([0], set()))
    tag = TAGS[started[0] % AT_ONCE]
    started[0] += 1
    if tag in running:
        raise RunError(
            f"rank {rank_in_run(node)} starts a sparse collective while {AT_ONCE} are running",
            'name = "gather" in [sparse_collective], or larger buckets',
        )
    running.add(tag)
    try:
        yield tag
    finally:
        running.discard(tag)


_RUNNING: WeakKeyDictionary[Node, tuple[list[int], set[int]]] = WeakKeyDictionary()
"""For each node, the number of sparse collectives that it has started, and the tags of those still running."""


def encode_entries(part: Entries, length: int) -> Ragged:
    """Encode entries of a vector: values and encoded indices, or, if that is shorter, all `length` values."""
    indices, values = part
    k, width = len(values), values.element_size()
    if k * width + index_coding.size(k, length) < length * width:
        return Ragged((values, index_coding.encode(indices, length)))
    if k < length:
        values = values.new_zeros(length).index_copy_(0, indices, values)
    return Ragged((values, torch.empty(0, dtype=index_coding.DTYPE, device="cpu")))


def encoded_bytes(count: float, length: int, width: int) -> float:
    """Return the size of the `encode_entries` message for `count` entries of `width` bytes, out of `length`."""
    whole = round(count)
    return float(min(length * width, whole * width + index_coding.size(whole, length)))


def decode_entries(message: Message, length: int) -> Entries:
    """Decode a message of `encode_entries`; for a vector that was sent dense, all indices are returned.

    Raises:
        QuorateError: if the message is malformed.
    """
    values, encoded = message
    if len(values) == length and not len(encoded):
        return Entries(torch.arange(length, device="cpu"), values)
    return Entries(index_coding.decode(encoded, len(values), length), values)


def like_entries(values: Tensor, length: int) -> Ragged:
    """Return a ragged template with the largest shapes that `encode_entries` can produce, for receiving."""
    rows = length if length * (values.element_size() + 4) <= RAGGED_BYTES else 0
    meta = values.to("meta")
    return Ragged((meta.new_empty(rows), meta.new_empty(4 * rows, dtype=index_coding.DTYPE)))


def add_entries(one: Entries, other: Entries, length: int) -> Entries:
    """Add two sparse vectors of the given length; the result is bit-identical in either order."""
    if len(one.indices) < len(other.indices):
        one, other = other, one
    if len(one.indices) == length:
        return Entries(one.indices, one.values.index_add(0, other.indices, other.values))
    indices, places = torch.cat([one.indices, other.indices]).unique(return_inverse=True)
    both = torch.cat([one.values, other.values])
    return Entries(indices, both.new_zeros(len(indices)).index_add_(0, places, both))


def own_entries(mine: SparseMessage) -> Entries:
    """Return the entries that a worker sends, on the CPU."""
    indices, values = mine.entries()
    return Entries(indices.cpu(), values.cpu())
