"""Quantisers: codecs that send every entry as a code of a few bits, and a number or two for each block of entries.

The head holds the codes, packed; the side holds the blocks' numbers, e.g. scales, (blocks, width). An update is encoded
piece by piece, each small enough to stay in the processor's cache, so that several passes over a piece cost little
besides the one that reads it from memory, and no temporary grows with d.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from math import frexp, inf
from typing import Annotated, ClassVar, NamedTuple

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.messages import Message, MessageProperties, described, require
from quorate.core.prng import StepContext
from quorate.exchange.codecs import Plain, Side, State
from quorate.exchange.encoding import bit_packing, kernels

Block = Annotated[int, Field(ge=8, multiple_of=8)]

_ON_CPU = 1 << 18  # entries of a piece: 1 MiB of float32
_ELSEWHERE = 1 << 24


class Anatomy(NamedTuple):
    """The bits of a floating-point number: a sign, an exponent, a mantissa."""

    integer: torch.dtype
    mantissa: int
    bias: int

    @property
    def width(self) -> int:
        """The number of all bits."""
        return self.integer.itemsize * 8


_ANATOMY = {torch.float32: Anatomy(torch.int32, 23, 127), torch.float64: Anatomy(torch.int64, 52, 1023)}


def anatomy(dtype: torch.dtype) -> Anatomy:
    """Return how a number's bits are used.

    Raises:
        RecipeError: unless it is float32 or float64.
    """
    if dtype not in _ANATOMY:
        raise RecipeError(f"quantisers take float32 or float64, got {dtype}", "convert the model: `model.float()`")
    return _ANATOMY[dtype]


def pieces(d: int, block: int, device: torch.device) -> Iterator[tuple[slice, slice, int]]:
    """Cut d entries into pieces of whole blocks.

    Yields:
        The piece's entries, its blocks, and how many entries each of them has: `block`, unless it is the last.
    """
    most = max(1, (_ON_CPU if device.type == "cpu" else _ELSEWHERE) // block)
    whole = d // block
    for first in range(0, whole, most):
        last = min(first + most, whole)
        yield slice(first * block, last * block), slice(first, last), block
    if d % block:
        yield slice(whole * block, d), slice(whole, whole + 1), d % block


class Quantizer(Plain, ABC):
    """What all quantisers share; each one defines how a block is quantised.

    Raises:
        RecipeError: if a block is no multiple of 8 entries.
    """

    block: int
    """Entries that share the numbers of the side."""
    width: ClassVar[int] = 1
    """How many numbers a block has."""
    random: ClassVar[bool] = False
    """Whether it draws random bits."""

    def __post_init__(self) -> None:
        if self.block < 8 or self.block % 8:
            raise RecipeError(f"a quantiser's blocks have a multiple of 8 entries, got {self.block}", "block = 1024")

    @property
    @abstractmethod
    def bits(self) -> int:
        """Bits of a code, at most 8."""

    @abstractmethod
    def quantize(self, rows: Tensor, numbers: Tensor, codes: Tensor, spare: Tensor, chance: Tensor | None) -> None:
        """Quantise some blocks.

        Args:
            rows: (r, b), entries of r blocks, only read.
            numbers: (r, width), to be filled: finite numbers, of the entries' dtype.
            codes: (r, b), uint8, to be filled.
            spare: (r, b), of the entries' dtype, memory for any use; a `UniformQuantizer` leaves the codes in it.
            chance: (r, b), random bits as integers of the entries' size, for any use; None unless `random`.
        """

    @abstractmethod
    def dequantize(self, codes: Tensor, numbers: Tensor, out: Tensor) -> None:
        """Decode some blocks: see `quantize`; `out` (r, b) is to be filled, codes may be written to."""

    def fused(self) -> kernels.Fused | None:
        """Return the kernels that encode and decode in one pass over an update on a GPU, if there are any."""
        return None

    def wire(self, before: MessageProperties) -> MessageProperties:
        """Declare that messages hold codes, which can't be summed."""
        require(before.number == "real", f"{self} rounds real numbers, but is given something else", "put it last")
        return replace(before, number="integer", summable=False, l2_bound=inf)

    def emits(self, like: Tensor) -> Message:
        """Return tensors like the packed codes and the blocks' numbers."""
        d = len(like)
        head = like.new_empty(bit_packing.size(d, self.bits), dtype=bit_packing.DTYPE)
        return head, like.new_empty(-(-d // self.block), self.width)

    def encode(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Quantise all blocks."""
        return (*self._encode(x, at, take=False), state)

    def take(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Quantise all blocks, and subtract the decoded values from each while it is in the cache."""
        return (*self._encode(x, at, take=True), state)

    def decode(self, head: Tensor, side: Side, like: Tensor, at: StepContext) -> Tensor:
        """Decode all blocks."""
        out = like.new_empty(len(like))
        if fused := self._fused(like):
            fused.decode(out, head, self._numbers(head, side, like), self.block, None)
            return out
        for place, codes, numbers in self._unpacked(head, side, like):
            self.dequantize(codes, numbers, out[place].view_as(codes))
        return out

    def add(self, total: Tensor, head: Tensor, side: Side, share: float, at: StepContext) -> None:
        """Decode piece by piece, and add."""
        if fused := self._fused(total):
            fused.decode(total, head, self._numbers(head, side, total), self.block, share)
            return
        spare = total.new_empty(self._longest(total))
        for place, codes, numbers in self._unpacked(head, side, total):
            decoded = spare[: codes.numel()]
            self.dequantize(codes, numbers, decoded.view_as(codes))
            total[place].add_(decoded, alpha=share)

    def sum_into(self, total: Tensor, messages: Sequence[Message], shares: Sequence[float]) -> None:
        """Overwrite `total` (d,) with the weighted sum of decoded messages, completing one piece after the other.

        The bits are those of `add` for each message in turn, on a total of zeros.
        """
        spare = total.new_empty(self._longest(total))
        head, *side = messages[0]
        weighted = self._weight_numbers(self._numbers(head, tuple(side), total), shares[0])
        if weighted is not None:  # the first message is decoded into the total, which saves two passes
            messages = [(head, weighted), *messages[1:]]
        for parts in zip(*(self._unpacked(head, tuple(side), total) for head, *side in messages), strict=True):
            place, codes, numbers = parts[0]
            piece, decoded = total[place], spare[: codes.numel()]
            if weighted is None:
                piece.zero_()
            else:
                self.dequantize(codes, numbers, piece.view_as(codes))
            for (_, codes, numbers), share in list(zip(parts, shares, strict=True))[weighted is not None :]:
                self.dequantize(codes, numbers, decoded.view_as(codes))
                piece.add_(decoded, alpha=share)

    def _weight_numbers(self, numbers: Tensor, share: float) -> Tensor | None:
        """Return numbers with which a message decodes to exactly `share` times its values; None if there are none."""
        return None

    def _encode(self, x: Tensor, at: StepContext, *, take: bool) -> tuple[Tensor, Side]:
        head, numbers = self.emits(x)
        if fused := self._fused(x):
            fused.encode(x, head, numbers, self.block, take=take)
            return head, (numbers,)
        longest = self._longest(x)
        spare, unpacked = x.new_empty(longest), head.new_empty(longest if self.bits < 8 else 0)
        drawn = torch.empty(longest * x.element_size() // 8 + 1 if self.random else 0, dtype=torch.int64).to(x.device)
        generator = at.own.fold(type(self).__name__).generator(x.device) if self.random else None
        for place, blocks, width in pieces(len(x), self.block, x.device):
            rows, count = x[place].view(-1, width), place.stop - place.start
            packed = head[place.start * self.bits // 8 : bit_packing.size(place.stop, self.bits)]
            codes = (packed if self.bits == 8 else unpacked[:count]).view_as(rows)
            floats, chance = spare[:count].view_as(rows), None
            if generator is not None:
                drawn.random_(-(1 << 63), None, generator=generator)
                chance = drawn.view(anatomy(x.dtype).integer)[:count].view_as(rows)
            self.quantize(rows, numbers[blocks], codes, floats, chance)
            if self.bits < 8:
                packed.copy_(bit_packing.pack(codes.view(-1), self.bits))
            if take:
                self.dequantize(codes, numbers[blocks], floats)
                rows.sub_(floats)
        return head, (numbers,)

    def _fused(self, x: Tensor) -> kernels.Fused | None:
        return self.fused() if x.dtype == torch.float32 and kernels.usable(x, self.block) else None

    def _numbers(self, head: Tensor, side: Side, like: Tensor) -> Tensor:
        """Return the blocks' numbers of a message.

        Raises:
            QuorateError: if it is no message of this codec.
        """
        expected = self.emits(like.to("meta"))
        message = (head, *side)
        if [(each.shape, each.dtype) for each in message] != [(each.shape, each.dtype) for each in expected]:
            raise QuorateError(
                f"{self} expects {described(expected)}, got {described(message)}: the message is damaged"
            )
        (numbers,) = side
        if not torch.isfinite(numbers).all():
            raise QuorateError(f"the numbers of a message of {self} are not finite: it is damaged")
        return numbers

    def _unpacked(self, head: Tensor, side: Side, like: Tensor) -> Iterator[tuple[slice, Tensor, Tensor]]:
        """Yield the position of each piece, its codes and its numbers; see `_numbers`."""
        numbers = self._numbers(head, side, like)
        for place, blocks, width in pieces(len(like), self.block, like.device):
            packed = head[place.start * self.bits // 8 : bit_packing.size(place.stop, self.bits)]
            codes = bit_packing.unpack(packed, place.stop - place.start, self.bits)
            yield place, codes.view(-1, width), numbers[blocks]

    def _longest(self, x: Tensor) -> int:
        return max((place.stop - place.start for place, _, _ in pieces(len(x), self.block, x.device)), default=0)


class UniformQuantizer(Quantizer):
    """What quantisers with equal steps share; each one defines how long a block's step is.

    Codes are whole numbers of either sign, in two's complement of as few bits as possible.
    """

    clipped: ClassVar[bool] = False
    """Whether entries may be outside the range of the codes."""

    @property
    @abstractmethod
    def most(self) -> int:
        """The largest code, from 1 to 127."""

    @abstractmethod
    def ranges(self, rows: Tensor, spare: Tensor) -> Tensor:
        """Return the number (r, 1) that the largest code stands for in each block, a new tensor; see `quantize`."""

    @property
    def bits(self) -> int:
        """Those of the largest code, and the sign."""
        return self.most.bit_length() + 1

    def quantize(self, rows: Tensor, numbers: Tensor, codes: Tensor, spare: Tensor, chance: Tensor | None) -> None:
        """Round to the nearest multiple of the step, or at random to one of the two that an entry lies between."""
        kind = anatomy(rows.dtype)
        edge = self.most * (1 - 4 * torch.finfo(rows.dtype).eps)  # no random number rounds it above `most`
        numbers.copy_(normal(self.ranges(rows, spare).div_(edge), self.most))
        torch.mul(rows, numbers.reciprocal(), out=spare)
        if self.clipped:
            spare.clamp_(-edge, edge)
        if chance is not None:
            chance.bitwise_right_shift_(kind.width - kind.mantissa - 1)
            spare.add_(chance, alpha=0.5 ** (kind.mantissa + 1))
        codes.view(torch.int8).copy_(spare.round_())
        if self.bits < 8:
            codes.bitwise_and_((1 << self.bits) - 1)

    def dequantize(self, codes: Tensor, numbers: Tensor, out: Tensor) -> None:
        """Multiply by the step."""
        unused = 8 - self.bits
        if unused:
            codes = codes.bitwise_left_shift(unused).view(torch.int8).bitwise_right_shift_(unused)
        out.copy_(codes.view(torch.int8)).mul_(numbers)  # a product of two dtypes would allocate a converted copy

    def _weight_numbers(self, numbers: Tensor, share: float) -> Tensor | None:
        """Multiply the steps by a share that is a power of two, unless that rounds one of them."""
        if frexp(share)[0] != 0.5 or share > 1:
            return None
        weighted = numbers * share
        return weighted if ((weighted / share == numbers) & (numbers > 0)).all() else None


def largest(rows: Tensor, spare: Tensor) -> Tensor:
    """Return the blocks' largest absolute values (r, 1)."""
    return torch.abs(rows, out=spare).amax(dim=1, keepdim=True)


@dataclass(frozen=True)
class SignQuantizer(Quantizer):
    """One bit per entry, its sign, whose blocks differ in the numbers that stand for it."""

    block: Block = 4096

    @property
    def bits(self) -> int:
        """1."""
        return 1

    def bound(self, d: int) -> float:
        """Return 1 - 1 / b for blocks of b entries, which a single entry among zeros reaches."""
        return 1 - 1 / min(self.block, d) if d else 0.0

    def fused(self) -> kernels.Fused:
        """Return the kernels, which serve `sign` and `one_bit`."""
        from quorate.exchange.encoding.kernels import signs

        return signs


def sign_bits(rows: Tensor, codes: Tensor, spare: Tensor) -> None:
    """Write 1 to the codes (r, b) of the entries that are negative, -0 included, and 0 to the others."""
    kind = anatomy(rows.dtype)
    integers = spare.view(kind.integer)
    torch.bitwise_right_shift(rows.view(kind.integer), kind.width - 1, out=integers)
    codes.copy_(integers).bitwise_and_(1)


def normal(steps: Tensor, most: float) -> Tensor:
    """Clamp steps, in place, so that neither a division by them nor `most` times them overflows."""
    numbers = torch.finfo(steps.dtype)
    return steps.clamp_(numbers.tiny, numbers.max / most * (1 - numbers.eps))


def widened(codes: Tensor, mantissa: int, bias: int, out: Tensor) -> None:
    """Write to `out` the numbers that 8-bit codes stand for: a sign, an exponent, and a mantissa of so many bits.

    Subnormal ones included; the codes that other formats use for infinity and NaN stand for ordinary numbers.
    """
    kind = anatomy(out.dtype)
    shift = kind.mantissa - mantissa
    numbers = out.view(kind.integer).copy_(codes.view(torch.int8)).bitwise_left_shift_(shift)
    numbers.bitwise_and_((0x7F << shift) - (1 << kind.width - 1))
    if kind.bias != bias:
        out.mul_(2.0 ** (kind.bias - bias))
