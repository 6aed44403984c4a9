"""The rule of `streaming_sgd`: encodes a bucket of a worker's change, and merges the answer into its model.

The change is the worker's parameters less the average. A merge adds the mean of the decoded changes to both, and takes
the worker's own decoded change off its parameters. What the codec has left out thus stays in the next change, which is
error feedback without a residual.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import cached_property
from itertools import pairwise

import torch
from torch import Tensor

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.flat_views import FlatView, add_to_slice, find_contiguous, make_template, read_slice, write_slice
from quorate.core.host_copies import copy_to_device
from quorate.core.layout import Layout
from quorate.core.messages import Message, require_shapes
from quorate.core.node import once_in_simulation
from quorate.core.prng import StepContext
from quorate.core.trees import leaf, leaves
from quorate.exchange.codecs import State
from quorate.exchange.codecs.common.properties import (
    find_change_kernels,
    get_independent_block,
    has_cpu_kernels,
    keeps_residual,
)
from quorate.exchange.codecs.common.quantizer import Quantizer
from quorate.exchange.codecs.error_feedback import ErrorFeedback, find_quantizer
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.encoding import cpu_kernels
from quorate.exchange.encoding.kernels import _FusedChanges
from quorate.exchange.encoding.segments import split_at_blocks
from quorate.exchange.exchange import Exchange
from quorate.programs.local_steps.worker import divide

BUCKET = 1 << 21
"""The most entries of a bucket; this bounds the memory of a codec without kernels."""
_JOINED = 1 << 18  # entries of several messages that are decoded together, at most
_SAMPLED = 1 << 13  # entries of a sample, at least


class ChangeBucket:
    """A slice of the parameters (d,), exchanged with any codec on any device.

    Args:
        layout: The layout of the slice, which holds either parameters or running statistics.
        like: An empty tensor with the dtype of the average, on the model's device.
    """

    def __init__(self, place: slice, layout: Layout, exchange: Exchange, like: Tensor) -> None:
        self.place = place
        self._layout = replace(layout, dtype=like.dtype)
        if layout.buffers:
            exchange = replace(exchange, codec=Identity())
        self._exchange = exchange.laid_out(self._layout)
        self._like = like
        self.template = self._exchange.emits(torch.empty(layout.numel, dtype=like.dtype, device="meta"))
        """Tensors with the shapes and dtypes of a message."""
        self.codec = self._exchange.codec
        self.dtype = like.dtype
        self.has_statistics = bool(layout.buffers)
        self.block = get_independent_block(self.codec)
        """The length of the blocks that the codec encodes independently; None if a message can't be cut."""

    def find_kernels(self) -> _FusedChanges | None:
        """Return the GPU kernels that can take the place of `encode` and `merge`."""
        if not self._like.is_cuda or _is_observed(self._exchange):
            return None
        return find_change_kernels(self.codec, self._like.new_empty(1))

    def find_name(self, entry: int) -> str:
        """Return the name of the parameter that has an entry of this bucket."""
        return next(name for name, shape, offset in self._layout.places if entry < offset + shape.numel())

    @cached_property
    def _rows_of_block(self) -> list[int]:
        """The number of rows that a block has in each tensor of a message."""
        assert self.block is not None
        return [len(each) for each in self.codec.emits(torch.empty(self.block, dtype=self.dtype, device="meta"))]

    def cut(self, message: Message, part: slice) -> Message:
        """Return the message of a slice of the parameters (d,) that consists of blocks of this bucket."""
        assert self.block is not None
        first = (part.start - self.place.start) // self.block
        last = -(-(part.stop - self.place.start) // self.block)
        return tuple(each[first * rows : last * rows] for each, rows in zip(message, self._rows_of_block, strict=True))

    def sample(self, terms: Sequence[tuple[Message, float, StepContext]], is_fixed: bool = False) -> tuple[Tensor, int]:
        """Decode evenly spaced blocks of k messages; return their entries (k, m), and the spacing.

        Args:
            is_fixed: Whether to take the same blocks in each step.
        """
        if self.block is None:
            return torch.stack([self.decode(message, at) for message, _, at in terms]), 1
        blocks = self._layout.numel // self.block
        if not blocks:  # where the messages are, which may have left a GPU
            return torch.stack([self._decode_on(each[0].device, each, at) for each, _, at in terms]), 1
        at = terms[0][2]
        stride = max(1, blocks * self.block // _SAMPLED // 2 * 2 - 1)  # odd, so that all blocks get their turn
        stride = min(stride, blocks)
        chosen = slice(0 if is_fixed else at.step % stride, blocks, stride)
        head, *side = (
            torch.stack([each[0][index][: blocks * rows].unflatten(0, (blocks, rows))[chosen] for each in terms])
            for index, rows in enumerate(self._rows_of_block)
        )
        like = make_template(head.shape[0] * head.shape[1] * self.block, self.dtype, head.device)
        decoded = self.codec.decode(head.flatten(0, 2), tuple(each.flatten(0, 2) for each in side), like, at)
        return decoded.view(len(terms), -1), stride

    @cached_property
    def _may_be_variance(self) -> Tensor:
        """A mask of the running statistics that no merge may turn negative."""
        flags = [
            torch.full((shape.numel(),), not name.endswith("running_mean"), device="cpu")
            for name, shape, _ in self._layout.places
        ]
        return copy_to_device(torch.cat(flags), self._like.device)

    def _read(self, local: Tensor) -> Tensor:
        return read_slice(local, self.place, self._like.new_empty(self._layout.numel))

    def encode(self, local: Tensor, average: Tensor, at: StepContext) -> Message:
        """Return the message of this worker's change, given its parameters (d,) and the average (d,)."""
        change = self._read(local).sub_(average[self.place].to(self._like))
        return self.encode_change(change, {}, at)[0]

    def encode_values(self, change: Tensor, at: StepContext) -> Message:
        """Return the message of a read-only change (n,), without a state."""
        return self.encode_change(change.clone(), {}, at)[0]

    def encode_change(self, change: Tensor, state: State, at: StepContext) -> tuple[Message, State]:
        """Return the message of a donated change (n,), and the codec's next state; an empty state is the first one."""
        return self._exchange.encode(change, state or self._exchange.init(change), at)

    def merge(
        self, local: Tensor, average: Tensor, messages: Sequence[Message], shares: Sequence[float], at: StepContext
    ) -> None:
        """Apply the workers' messages to the parameters (d,) and the average (d,), in place."""
        values = self._read(local)

        def add_up() -> Tensor:
            total = torch.zeros_like(values)
            for rank, message in enumerate(require_shapes(messages, self.template, self._exchange.codec)):
                self._exchange.add(total, message, shares[rank], at._replace(rank=rank))
            return self._clear_frozen(total, at)

        total = once_in_simulation(messages, add_up, self._exchange.codec)
        self._apply(local, values, average, total, self._exchange.decode(messages[at.rank], values, at), at)

    def decode(self, message: Message, at: StepContext) -> Tensor:
        """Return the change (n,) that a message holds, in new memory."""
        return self._decode_on(self._like.device, message, at)

    def _decode_on(self, device: torch.device, message: Message, at: StepContext) -> Tensor:
        message = tuple(each.to(device, copy=True) for each in message)  # a codec may decode in place
        return self._exchange.decode(message, make_template(self._layout.numel, self.dtype, device), at)

    def add(self, total: Tensor, terms: Sequence[tuple[Message, float, StepContext]]) -> None:
        """Add messages to `total` (n,), each with its weight and the context of its encoding."""
        for change, (_, weight, _) in zip(self._decode_all(terms), terms, strict=True):
            total.add_(change, alpha=weight)

    def _decode_all(self, terms: Sequence[tuple[Message, float, StepContext]]) -> Iterable[Tensor]:
        """Return the changes (n,) of messages. Many workers have short shards, which one call decodes far sooner."""
        entries = self._layout.numel
        can_join = self.block is not None and entries % self.block == 0 and not _is_observed(self._exchange)
        if not can_join or len(terms) < 2 or entries * len(terms) > _JOINED:
            return (self.decode(message, at) for message, _, at in terms)
        parts = zip(*(message for message, _, _ in terms), strict=True)
        head, *side = (torch.cat(each).to(self._like.device) for each in parts)
        like = make_template(entries * len(terms), self.dtype, head.device)
        return self.codec.decode(head, tuple(side), like, terms[0][2]).view(len(terms), entries).unbind()

    def merge_change(self, local: Tensor, average: Tensor, change: Tensor, own: Tensor | None, at: StepContext) -> None:
        """Apply a decoded change (n,) of the average, in place; `own` is this worker's decoded part in it, if any."""
        self._apply(local, self._read(local), average, change, torch.zeros_like(change) if own is None else own, at)

    def merge_answer(
        self, local: Tensor, average: Tensor, answer: Message, own: Message | None, at: StepContext
    ) -> None:
        """Apply an encoded change of the average, in place; `own` is this worker's message in it, if any."""
        self.merge_change(local, average, self.decode(answer, at), None if own is None else self.decode(own, at), at)

    def encode_gradient(
        self, local: Tensor, common: Tensor, sent: Tensor, state: State, at: StepContext
    ) -> tuple[Message, State]:
        """Encode an outer gradient, common - local, as `encode_change` does; `sent` gets `local`. All are (d,)."""
        return self.encode_change(common[self.place] - read_slice(local, self.place, sent[self.place]), state, at)

    def follow_step(self, local: Tensor, common: Tensor, sent: Tensor, message: Message, at: StepContext) -> None:
        """Subtract an outer step from `common`, and add common - sent to `local`; `sent` may be overwritten."""
        self.add(common[self.place], [(message, -1.0, at)])
        add_to_slice(local, self.place, torch.sub(common[self.place], sent[self.place], out=sent[self.place]))

    def _apply(
        self, local: Tensor, values: Tensor, average: Tensor, total: Tensor, own: Tensor, at: StepContext
    ) -> None:
        """Add the total to the average, and the total less this worker's change to its values of the bucket."""
        common = average[self.place].add_(total.to(average.device))
        merged = self._clear_frozen(total - own, at).add_(values)
        if self._layout.buffers:
            common = common.to(values)
            is_negative = (merged < 0) & (values >= 0) & (common >= 0) & self._may_be_variance
            merged = torch.where(is_negative, common, merged)
        write_slice(local, self.place, merged)

    def _clear_frozen(self, change: Tensor, at: StepContext) -> Tensor:
        """Set the entries of frozen parameters to 0, which not all codecs preserve; the change precedes the step."""
        for place in self._layout.at(at.step - 1).frozen_entries:
            change[place] = 0
        return change


class CompiledBucket(ChangeBucket):
    """A bucket that the CPU's kernels encode and merge in the model's own memory, with the same bits."""

    def __init__(self, place: slice, layout: Layout, exchange: Exchange, like: Tensor, quantizer: Quantizer) -> None:
        super().__init__(place, layout, exchange, like)
        self.quantizer = quantizer

    def add(self, total: Tensor, terms: Sequence[tuple[Message, float, StepContext]]) -> None:
        """Unpack and add in one pass."""
        messages, weights, _ = zip(*terms, strict=True)
        self.quantizer._weigh_messages(messages, weights, total).sum_into(total, adds=True)

    def merge_answer(
        self, local: Tensor, average: Tensor, answer: Message, own: Message | None, at: StepContext
    ) -> None:
        """Merge as between two workers, of which only the first one counts."""
        if own is None:
            own = (answer[0], torch.zeros_like(answer[1]))
        self.merge(local, average, [answer, own], [1.0, 0.0], at._replace(rank=1))

    def encode_values(self, change: Tensor, at: StepContext) -> Message:
        """Quantise and pack in one pass."""
        message = self._allocate()
        if cpu_kernels.encode(change, message, self.quantizer.block, self.quantizer.bits):
            return message
        return super().encode_values(change, at)  # whose error names the parameter

    def _find_parts(self, local: Tensor) -> Iterator[tuple[slice, Tensor | None]]:
        """Divide the bucket between blocks; yield slices of (d,), each with a view of its memory if there is one."""
        segments = [(offset, each) for offset, each in find_contiguous(local, self.place) if cpu_kernels.usable(each)]
        return split_at_blocks(segments, self.place, self.quantizer.block)

    def _allocate(self) -> Message:
        return tuple(torch.empty(each.shape, dtype=each.dtype, device="cpu") for each in self.template)

    def _copy_part(self, local: Tensor, part: slice) -> Tensor:
        return read_slice(local, part, self._like.new_empty(part.stop - part.start))

    def encode(self, local: Tensor, average: Tensor, at: StepContext) -> Message:
        """Subtract, quantise and pack in one pass."""
        quantizer = self.quantizer
        message = self._allocate()
        for part, values in self._find_parts(local):
            if values is None:
                values = self._copy_part(local, part)
            start = part.start - self.place.start
            if not cpu_kernels.encode_difference(
                values, average[part], message, start, quantizer.block, quantizer.bits
            ):
                return super().encode(local, average, at)  # whose error names the parameter
        return message

    @cached_property
    def _has_plain_feedback(self) -> bool:
        return self.codec == ErrorFeedback(self.quantizer)

    def encode_change(self, change: Tensor, state: State, at: StepContext) -> tuple[Message, State]:
        """Add the residual, quantise and pack in one pass."""
        if self._has_plain_feedback and self.quantizer.bits > 2 and cpu_kernels.usable(change):
            state = state or self.codec.init(change)
            message = self._allocate()
            quantizer = self.quantizer
            if cpu_kernels.take_sum(leaf(state, "residual"), change, (), message, quantizer.block, quantizer.bits):
                return message, state
        return super().encode_change(change, state, at)  # whose error names the parameter

    def encode_gradient(
        self, local: Tensor, common: Tensor, sent: Tensor, state: State, at: StepContext
    ) -> tuple[Message, State]:
        """Copy, subtract, add the residual, quantise and pack in one pass."""
        if not self._has_plain_feedback:
            return super().encode_gradient(local, common, sent, state, at)
        state = state or self.codec.init(common[self.place])
        message = self._allocate()
        for part, memory in self._find_parts(local):
            values = self._copy_part(local, part) if memory is None else memory
            start = part.start - self.place.start
            residual = leaf(state, "residual")[start : start + len(values)]
            shape = (self.quantizer.block, self.quantizer.bits)
            if not cpu_kernels.take_difference(residual, common[part], values, sent[part], message, start, *shape):
                return super().encode_gradient(local, common, sent, state, at)  # whose error names the parameter
        return message, state

    def follow_step(self, local: Tensor, common: Tensor, sent: Tensor, message: Message, at: StepContext) -> None:
        """Unpack and apply in one pass."""
        step = self.quantizer._weigh_messages([message], [1.0], common[self.place])
        for part, memory in self._find_parts(local):
            values = self._copy_part(local, part) if memory is None else memory
            step.subtract_and_follow(values, common[part], sent[part], part.start - self.place.start)
            if memory is None:
                write_slice(local, part, values)

    def merge(
        self, local: Tensor, average: Tensor, messages: Sequence[Message], shares: Sequence[float], at: StepContext
    ) -> None:
        """Unpack, sum and apply in one pass."""
        weighted = self.quantizer._weigh_messages(messages, shares, average[self.place])
        for part, memory in self._find_parts(local):
            values = self._copy_part(local, part) if memory is None else memory
            weighted.merge(values, average[part], part.start - self.place.start, at.rank)
            if memory is None:
                write_slice(local, part, values)


def _is_observed(exchange: Exchange) -> bool:
    """Return whether an exchange needs to see each change, which a kernel never forms."""
    return any(each is not None for each in (exchange.adversary, exchange.on_update, exchange.on_coding))


def make_bucket(place: slice, layout: Layout, exchange: Exchange, like: Tensor) -> ChangeBucket:
    """Return the fastest bucket for a slice of a layout; see `ChangeBucket`."""
    layout = layout.between(place.start, place.stop)
    if not _is_observed(exchange) and not layout.buffers and cpu_kernels.usable(like):
        found = find_quantizer(exchange.codec, layout.numel)
        if found is not None and has_cpu_kernels(found[0]):
            return CompiledBucket(place, layout, exchange, like, found[0])
    return ChangeBucket(place, layout, exchange, like)


def make_fragments(layout: Layout, count: int, exchange: Exchange, like: Tensor) -> list[list[ChangeBucket]]:
    """Return the buckets of each of `count` fragments of the trained parameters."""
    fragments = []
    for fragment in divide(0, layout.parameters.numel, count):
        buckets = max(1, -(-(fragment.stop - fragment.start) // BUCKET))
        ends = {fragment.stop, *(each.start for each in divide(fragment.start, fragment.stop, buckets))}
        ends |= {each for each in layout.rate_changes if fragment.start < each < fragment.stop}
        places = [slice(*each) for each in pairwise(sorted(ends))]
        fragments.append([make_bucket(place, layout, exchange, like) for place in places])
    return fragments


def can_stream(parameters: Tensor) -> bool:
    """Return whether each entry of the parameters (d,) has memory of its own, so that a merge changes it once."""
    return not (isinstance(parameters, FlatView) and parameters.has_shared_entries)


def require_own_memory(parameters: Tensor) -> None:
    """Raise a `QuorateError` unless the parameters (d,) can be streamed."""
    if not can_stream(parameters):
        raise QuorateError(
            "`streaming_sgd` can't train parameters that share their memory",
            "tie them by using one `nn.Parameter` in both places, or use `local_sgd`",
        )


def require_suitable_codec(exchange: Exchange) -> None:
    """Refuse a codec that has a state of its own, or whose error the built-in feedback would let grow."""
    codec = exchange.codec
    names = {name for name, _ in leaves(codec.init(torch.zeros(8, device="cpu")))} - {"residual"}
    if exchange.runs_own_collective or names or getattr(codec, "decay", 1) != 1:
        raise RecipeError(
            f"{codec} needs a state between steps, but `streaming_sgd` keeps none for a codec",
            'use the codec "int4", or the program `local_sgd`',
        )
    if not keeps_residual(codec) and codec.bound(1 << 20) > 1:
        raise RecipeError(
            f"the error of {codec} may exceed the change, and would grow from step to step in `streaming_sgd`",
            'use the codec "int4", or put "error_feedback" first, which scales the messages',
        )
