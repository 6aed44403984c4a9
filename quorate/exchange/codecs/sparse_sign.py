"""Sends the place and the sign of the largest entry in each group of 3, and one magnitude for 128 groups.

That is one bit for each entry, and about as exact as `sign`. Unlike `sign`, it keeps zeros, such as
those of a frozen layer or of an embedding's padding, and it loses little where a few entries are much larger than the
others. It suits `streaming_sgd`, which sends the rest with the next change.

The entries of a group are 128 apart, since large ones are often neighbours. Larger groups would send less, but could
not carry the mean of many workers' changes, which is dense.

In `streaming_sgd`, the codec `sign` gave small models a slightly lower loss, but it also moves frozen entries.

Source: one magnitude for the largest entries is from Sattler, Wiedemann, Müller and Samek, "Robust and
communication-efficient federated learning from non-i.i.d. data", IEEE TNNLS 31(9), 2020 (sparse ternary compression).
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from math import inf
from typing import ClassVar

import torch
from torch import Tensor
from torch.nn import functional

from quorate.core.errors import QuorateError
from quorate.core.messages import Message, MessageProperties, describe_message, require
from quorate.core.precision import widen
from quorate.core.prng import StepContext
from quorate.exchange.codecs import Plain, Side, State
from quorate.exchange.codecs.common.quantizer import anatomy
from quorate.exchange.encoding import bit_packing
from quorate.exchange.encoding.kernels import _FusedChanges
from quorate.exchange.value_checks import checks_values

_GROUP, _BITS = 3, 3  # the entries of a group, and the bits of its code
_GROUPS = 128  # in a block
_CHUNK = 1 << 18  # entries that are processed at a time on the CPU, so that they stay in its cache
_PLACE_BITS = 0b11  # of a magnitude, which are replaced by the entry's place to find the largest one in one pass


@dataclass(frozen=True)
class SparseSign(Plain):
    """Send at most one entry of each group, as plus or minus a magnitude that 128 groups share; biased."""

    encoding_time: ClassVar[tuple[float, float]] = (200e-6, 2.0e-9)  # seconds per call and per entry
    _fidelity: ClassVar[float] = 0.42

    @property
    def _independent_block(self) -> int:
        return _GROUP * _GROUPS

    def _load_change_kernels(self) -> _FusedChanges:
        from quorate.exchange.encoding.kernels.changes import Changes

        return Changes(_BITS, self._independent_block)

    def bound(self, d: int) -> float:
        """Return 1 - 1 / 768; the magnitudes that are sent hold at least half of the squares of all 128."""
        return 1 - 0.5 / self._independent_block if d else 0.0

    def wire(self, before: MessageProperties) -> MessageProperties:
        """Declare that messages hold codes, which can't be summed."""
        require(before.number == "real", f"{self} rounds real numbers, but is given something else", "put it last")
        return replace(before, number="integer", summable=False, l2_bound=inf)

    def emits(self, like: Tensor) -> Message:
        """Return template tensors for the packed codes and the blocks' magnitudes."""
        blocks = -(-len(like) // self._independent_block)
        head = like.new_empty(bit_packing.size(blocks * _GROUPS, _BITS), dtype=bit_packing.DTYPE)
        return head, like.new_empty(blocks, 1)

    def encode(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Encode all blocks. A group's code is twice its entry's place, counted from 1, plus the sign bit; or 0."""
        head, magnitudes = self.emits(x)
        for place, blocks, packed in self._iterate_chunks(x):
            values = functional.pad(x[place], (0, -(place.stop - place.start) % self._independent_block))
            places, largest = self._find_largest(widen(values).view(-1, _GROUP, _GROUPS))
            is_sent, magnitudes[blocks] = _fit_magnitudes(largest.abs())
            codes = places.to(torch.uint8).add_(1).mul_(2).add_(largest < 0).mul_(is_sent)
            head[packed] = bit_packing.pack(codes.view(-1), _BITS)
        return head, (magnitudes,), state

    def _find_largest(self, groups: Tensor) -> tuple[Tensor, Tensor]:
        """Return the places and values (r, 128) of the largest entries of r blocks (r, group, 128)."""
        kind = anatomy(groups.dtype)
        keys = groups.view(kind.integer) & (torch.iinfo(kind.integer).max - _PLACE_BITS)
        keys.bitwise_or_(torch.arange(_GROUP, dtype=kind.integer, device=groups.device)[:, None])
        places = keys.amax(1, keepdim=True).bitwise_and_(_PLACE_BITS)
        return places[:, 0], groups.gather(1, places.long())[:, 0]

    def decode(self, head: Tensor, side: Side, like: Tensor, at: StepContext) -> Tensor:
        """Decode all blocks."""
        magnitudes = self._read_magnitudes(head, side, like)
        out = like.new_empty(len(magnitudes), _GROUP, _GROUPS)
        places = torch.arange(1, _GROUP + 1, dtype=like.dtype, device=like.device)[:, None]
        for _, blocks, packed in self._iterate_chunks(like):
            count = (blocks.stop - blocks.start) * _GROUPS
            codes = bit_packing.unpack(head[packed], count, _BITS).view(-1, 1, _GROUPS)
            values = (codes & 1).to(like.dtype).mul_(-2).add_(1).mul_(magnitudes[blocks, None])
            torch.eq((codes >> 1).to(like.dtype), places, out=out[blocks]).mul_(values)
        return out.view(-1)[: len(like)]

    def _read_magnitudes(self, head: Tensor, side: Side, like: Tensor) -> Tensor:
        """Validate a message, and return its magnitudes (blocks, 1)."""
        blocks = -(-len(like) // self._independent_block)
        size = bit_packing.size(blocks * _GROUPS, _BITS)
        message = (head, *side)
        if [(each.shape, each.dtype) for each in message] != [((size,), bit_packing.DTYPE), ((blocks, 1), like.dtype)]:
            expected = self.emits(like.to("meta"))
            raise QuorateError(
                f"{self} expects {describe_message(expected)}, got {describe_message(message)}: the message is damaged"
            )
        if checks_values() and not torch.isfinite(side[0]).all():
            raise QuorateError(f"the numbers of a message of {self} are not finite: it is damaged")
        return side[0]

    def _iterate_chunks(self, like: Tensor) -> Iterator[tuple[slice, slice, slice]]:
        """Yield the slices of the entries, the blocks and the packed codes of each chunk."""
        block = self._independent_block
        blocks = -(-len(like) // block)
        step = (_CHUNK if like.is_cpu else 64 * _CHUNK) // block
        size = bit_packing.size(_GROUPS, _BITS)
        for start in range(0, blocks, step):
            stop = min(blocks, start + step)
            yield (
                slice(start * block, min(len(like), stop * block)),
                slice(start, stop),
                slice(start * size, stop * size),
            )


def _fit_magnitudes(sizes: Tensor) -> tuple[Tensor, Tensor]:
    """Return which of the magnitudes (r, 128) are sent, and the mean (r, 1) of those.

    A much smaller one than the others would gain more error than it loses.
    """
    top = sizes.amax(1, keepdim=True).clamp_(min=torch.finfo(sizes.dtype).tiny)
    sizes = sizes / top  # so that no square overflows
    is_sent = sizes * (2 * sizes.sum(1, keepdim=True)) > sizes.square().sum(1, keepdim=True)
    marks = is_sent.to(sizes.dtype)
    mean = (sizes * marks).sum(1, keepdim=True) / marks.sum(1, keepdim=True).clamp_(min=1)
    return is_sent, mean.mul_(top)


EXAMPLES = (SparseSign(),)
