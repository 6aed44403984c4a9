"""Quantisers: codecs that send every entry as a code of a few bits, plus one or more scales per block of entries.

The head holds the packed codes; the side holds each block's parameters, e.g. its scale, with shape (blocks, width). An
update is encoded in chunks that are small enough to stay in the CPU cache. So several passes over a chunk cost little
more than reading it from memory once, and no temporary tensor grows with d. Chunks of 16-bit updates are
quantised in float32, which is also the dtype of their block parameters.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from math import frexp, inf
from typing import Annotated, ClassVar, NamedTuple

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.messages import Message, MessageProperties, describe_message, require
from quorate.core.precision import widen_dtype
from quorate.core.prng import StepContext
from quorate.exchange.codecs import Plain, Side, State
from quorate.exchange.codecs.common.properties import has_cpu_kernels
from quorate.exchange.encoding import bit_packing, cpu_kernels, kernels
from quorate.exchange.encoding.segments import Segments, copy_segments
from quorate.exchange.value_checks import checks_values

Block = Annotated[int, Field(ge=8, multiple_of=8)]

_ON_CPU = 1 << 18  # entries of a piece: 1 MiB of float32
_ELSEWHERE = 1 << 24


class Anatomy(NamedTuple):
    """The bit layout of a floating-point dtype: the integer dtype of the same size, mantissa bits, exponent bias."""

    integer: torch.dtype
    mantissa: int
    bias: int

    @property
    def width(self) -> int:
        """The total number of bits."""
        return self.integer.itemsize * 8


_ANATOMY = {torch.float32: Anatomy(torch.int32, 23, 127), torch.float64: Anatomy(torch.int64, 52, 1023)}


def anatomy(dtype: torch.dtype) -> Anatomy:
    """Return the bit layout of a floating-point dtype.

    Raises:
        RecipeError: unless the dtype is float32 or float64.
    """
    if dtype not in _ANATOMY:
        raise RecipeError(f"quantisers take float32 or float64, got {dtype}", "convert the model: `model.float()`")
    return _ANATOMY[dtype]


def pieces(d: int, block: int, device: torch.device) -> Iterator[tuple[slice, slice, int]]:
    """Split d entries into cache-sized chunks of whole blocks.

    Yields:
        The slice of the chunk's entries, the slice of its blocks, and the entries per block: `block`, except for a
        shorter last block.
    """
    most = max(1, (_ON_CPU if device.type == "cpu" else _ELSEWHERE) // block)
    whole = d // block
    for first in range(0, whole, most):
        last = min(first + most, whole)
        yield slice(first * block, last * block), slice(first, last), block
    if d % block:
        yield slice(whole * block, d), slice(whole, whole + 1), d % block


class Quantizer(Plain, ABC):
    """Base class of the block-wise quantisers; each subclass defines how a block is quantised.

    Raises:
        RecipeError: if the block size is not a multiple of 8.
    """

    block: int
    """The number of entries that share one set of block parameters, such as a scale."""
    width: ClassVar[int] = 1
    """The number of parameters, such as scales, per block."""
    random: ClassVar[bool] = False
    """Whether the quantiser draws random bits."""

    def __post_init__(self) -> None:
        """Check that the block size is a positive multiple of 8."""
        if self.block < 8 or self.block % 8:
            raise RecipeError(f"a quantiser's block size must be a multiple of 8, got {self.block}", "block = 1024")

    @property
    def _independent_block(self) -> int | None:
        """The length of a block; None if the random bits of a block depend on those before it."""
        if self.random:
            return None
        return self.block

    @property
    @abstractmethod
    def bits(self) -> int:
        """The number of bits per code, at most 8."""

    @abstractmethod
    def quantize(self, rows: Tensor, numbers: Tensor, codes: Tensor, spare: Tensor, chance: Tensor | None) -> None:
        """Quantise r blocks of b entries, writing the codes and each block's parameters.

        Args:
            rows: the entries (r, b); read-only.
            numbers: output for the block parameters (r, width), such as scales: finite, of the entries' dtype.
            codes: output for the codes (r, b), uint8.
            spare: scratch memory (r, b) of the entries' dtype; a `UniformQuantizer` leaves the codes in it.
            chance: random bits (r, b) as integers of the entries' size, which may be overwritten; None unless `random`.
        """

    @abstractmethod
    def dequantize(self, codes: Tensor, numbers: Tensor, out: Tensor) -> None:
        """Decode blocks from their codes and parameters into `out` (r, b); the codes may be overwritten."""

    def fused_kernels(self) -> kernels.Fused | None:
        """Return the fused GPU kernels that encode and decode an update in one pass; None if there are none."""
        return None

    def wire(self, before: MessageProperties) -> MessageProperties:
        """Declare that messages hold codes, which can't be summed."""
        require(before.number == "real", f"{self} rounds real numbers, but is given something else", "put it last")
        return replace(before, number="integer", summable=False, l2_bound=inf)

    def emits(self, like: Tensor) -> Message:
        """Return template tensors for the packed codes and the block parameters."""
        d = len(like)
        head = like.new_empty(bit_packing.size(d, self.bits), dtype=bit_packing.DTYPE)
        return head, like.new_empty(-(-d // self.block), self.width, dtype=widen_dtype(like.dtype))

    def encode(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Quantise all blocks."""
        return (*self._encode(x, at, take=False), state)

    def take(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Quantise all blocks, and leave the residual in x.

        Each decoded chunk is subtracted while it is in the cache.
        """
        return (*self._encode(x, at, take=True), state)

    def decode(self, head: Tensor, side: Side, like: Tensor, at: StepContext) -> Tensor:
        """Decode all blocks."""
        out = like.new_empty(len(like), dtype=widen_dtype(like.dtype))
        if fused := self._usable_kernels(like):
            fused.decode(out, head, self._validate_block_parameters(head, side, like), self.block, None)
            return out
        for place, codes, numbers in self._unpack_chunks(head, side, like):
            self.dequantize(codes, numbers, out[place].view_as(codes))
        return out.to(like.dtype)

    def add(self, total: Tensor, head: Tensor, side: Side, share: float, at: StepContext) -> None:
        """Decode a message chunk by chunk, and add `share` times the result to `total`."""
        if fused := self._usable_kernels(total):
            fused.decode(total, head, self._validate_block_parameters(head, side, total), self.block, share)
            return
        spare = total.new_empty(self._longest_chunk(total), dtype=widen_dtype(total.dtype))
        for place, codes, numbers in self._unpack_chunks(head, side, total):
            decoded = spare[: codes.numel()]
            self.dequantize(codes, numbers, decoded.view_as(codes))
            total[place].add_(decoded, alpha=share)

    def sum_into(self, total: Tensor, messages: Sequence[Message], shares: Sequence[float]) -> None:
        """Overwrite `total` (d,) with the weighted sum of decoded messages, completing one chunk at a time.

        The result is bit-identical to calling `add` for each message in turn on a total of zeros.
        """
        if has_cpu_kernels(self) and cpu_kernels.usable(total):
            self._weigh_messages(messages, shares, total).sum_into(total)
            return
        spare = total.new_empty(self._longest_chunk(total), dtype=widen_dtype(total.dtype))
        head, *side = messages[0]
        weighted = self._fold_weight_into_scales(self._validate_block_parameters(head, tuple(side), total), shares[0])
        if spare.dtype != total.dtype:
            weighted = None
        if weighted is not None:  # the first message is decoded into the total, which saves two passes
            messages = [(head, weighted), *messages[1:]]
        for parts in zip(*(self._unpack_chunks(head, tuple(side), total) for head, *side in messages), strict=True):
            place, codes, numbers = parts[0]
            piece, decoded = total[place], spare[: codes.numel()]
            if weighted is None:
                piece.zero_()
            else:
                self.dequantize(codes, numbers, piece.view_as(codes))
            for (_, codes, numbers), share in list(zip(parts, shares, strict=True))[weighted is not None :]:
                self.dequantize(codes, numbers, decoded.view_as(codes))
                piece.add_(decoded, alpha=share)

    def _take_sum_by_kernel(
        self, residual: Tensor, update: Tensor, require_finite: Callable[[Tensor], None], segments: Segments
    ) -> tuple[Tensor, Side, bool]:
        """Implement `SumTaker.take_sum` for a quantiser that has kernels for the CPU."""
        head, steps = self.emits(residual)
        if not cpu_kernels.take_sum(residual, update, segments, (head, steps), self.block, self.bits):
            require_finite(copy_segments(update, segments))
            require_finite(residual)  # the sum has overflowed
        return head, (steps,), False

    def _weigh_messages(
        self, messages: Sequence[Message], shares: Sequence[float], like: Tensor
    ) -> cpu_kernels.WeightedMessages:
        """Validate the messages of updates like `like` (d,), and return them for the CPU's kernels."""
        for head, *side in messages:
            self._validate_block_parameters(head, tuple(side), like)
        return cpu_kernels.WeightedMessages(messages, shares, self.block, self.bits)

    def _fold_weight_into_scales(self, numbers: Tensor, share: float) -> Tensor | None:
        """Return block parameters that make a message decode to exactly `share` times its values.

        The result is None if that is impossible.
        """
        return None

    def _encode(self, x: Tensor, at: StepContext, *, take: bool) -> tuple[Tensor, Side]:
        """Quantise x into packed codes and block parameters; with `take`, also leave the residual in x."""
        head, numbers = self.emits(x)
        if fused := self._usable_kernels(x):
            fused.encode(x, head, numbers, self.block, take=take)
            return head, (numbers,)
        longest = self._longest_chunk(x)
        spare, unpacked = numbers.new_empty(longest), head.new_empty(longest if self.bits < 8 else 0)
        drawn = torch.empty(
            longest * spare.element_size() // 8 + 1 if self.random else 0, dtype=torch.int64, device="cpu"
        ).to(x.device)
        generator = at.own.fold(type(self).__name__).generator(x.device) if self.random else None
        for place, blocks, width in pieces(len(x), self.block, x.device):
            rows, count = x[place].view(-1, width), place.stop - place.start
            packed = head[place.start * self.bits // 8 : bit_packing.size(place.stop, self.bits)]
            codes = (packed if self.bits == 8 else unpacked[:count]).view_as(rows)
            floats, chance = spare[:count].view_as(rows), None
            if generator is not None:
                drawn.random_(-(1 << 63), None, generator=generator)
                chance = drawn.view(anatomy(spare.dtype).integer)[:count].view_as(rows)
            self.quantize(rows.to(spare.dtype), numbers[blocks], codes, floats, chance)
            if self.bits < 8:
                packed.copy_(bit_packing.pack(codes.view(-1), self.bits))
            if take:
                self.dequantize(codes, numbers[blocks], floats)
                rows.sub_(floats)
        return head, (numbers,)

    def _usable_kernels(self, x: Tensor) -> kernels.Fused | None:
        """Return the fused GPU kernels if they can process this tensor; otherwise None."""
        return self.fused_kernels() if x.dtype == torch.float32 and kernels.usable(x, self.block) else None

    def _validate_block_parameters(self, head: Tensor, side: Side, like: Tensor) -> Tensor:
        """Validate a message's shapes and values, and return its block parameters.

        Raises:
            QuorateError: if the message is not valid for this codec.
        """
        d = len(like)
        wanted = [
            ((bit_packing.size(d, self.bits),), bit_packing.DTYPE),
            ((-(-d // self.block), self.width), widen_dtype(like.dtype)),
        ]
        message = (head, *side)
        if [(each.shape, each.dtype) for each in message] != wanted:
            expected = self.emits(like.to("meta"))
            raise QuorateError(
                f"{self} expects {describe_message(expected)}, got {describe_message(message)}: the message is damaged"
            )
        (numbers,) = side
        if checks_values() and not torch.isfinite(numbers).all():
            raise QuorateError(f"the numbers of a message of {self} are not finite: it is damaged")
        return numbers

    def _unpack_chunks(self, head: Tensor, side: Side, like: Tensor) -> Iterator[tuple[slice, Tensor, Tensor]]:
        """Validate a message, and yield each chunk's slice, unpacked codes and block parameters."""
        numbers = self._validate_block_parameters(head, side, like)
        for place, blocks, width in pieces(len(like), self.block, like.device):
            packed = head[place.start * self.bits // 8 : bit_packing.size(place.stop, self.bits)]
            codes = bit_packing.unpack(packed, place.stop - place.start, self.bits)
            yield place, codes.view(-1, width), numbers[blocks]

    def _longest_chunk(self, x: Tensor) -> int:
        """Return the number of entries in the longest chunk of x."""
        return max((place.stop - place.start for place, _, _ in pieces(len(x), self.block, x.device)), default=0)


class UniformQuantizer(Quantizer):
    """Base class of quantisers with evenly spaced levels; each subclass defines a block's range.

    Codes are signed integers, in two's complement with as few bits as possible.
    """

    clipped: ClassVar[bool] = False
    """Whether entries may be outside the range of the codes."""

    @property
    @abstractmethod
    def most(self) -> int:
        """The largest code, from 1 to 127."""

    @abstractmethod
    def ranges(self, rows: Tensor, spare: Tensor) -> Tensor:
        """Return, as a new tensor (r, 1), the value that the largest code represents in each block; see `quantize`."""

    @property
    def bits(self) -> int:
        """The number of bits per code: those of the largest code, plus the sign."""
        return self.most.bit_length() + 1

    def quantize(self, rows: Tensor, numbers: Tensor, codes: Tensor, spare: Tensor, chance: Tensor | None) -> None:
        """Round each entry to a multiple of its block's step.

        Rounding is either to the nearest multiple, or stochastically to a neighbouring one.
        """
        kind = anatomy(rows.dtype)
        edge = self.most * (1 - 4 * torch.finfo(rows.dtype).eps)  # no random number rounds it above `most`
        numbers.copy_(clamp_steps(self.ranges(rows, spare).div_(edge), self.most))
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
        """Multiply the signed codes by each block's step."""
        unused = 8 - self.bits
        if unused:
            codes = codes.bitwise_left_shift(unused).view(torch.int8).bitwise_right_shift_(unused)
        out.copy_(codes.view(torch.int8)).mul_(numbers)  # a product of two dtypes would allocate a converted copy

    def _fold_weight_into_scales(self, numbers: Tensor, share: float) -> Tensor | None:
        """Multiply the blocks' steps by `share` if it is a power of two and no step is rounded; else None."""
        if frexp(share)[0] != 0.5 or share > 1:
            return None
        weighted = numbers * share
        return weighted if ((weighted / share == numbers) & (numbers > 0)).all() else None


def largest(rows: Tensor, spare: Tensor) -> Tensor:
    """Return each block's largest absolute value (r, 1), using `spare` as scratch memory."""
    return torch.abs(rows, out=spare).amax(dim=1, keepdim=True)


@dataclass(frozen=True)
class SignQuantizer(Quantizer):
    """Base class of 1-bit quantisers, which send each entry's sign and per-block values to decode it to."""

    block: Block = 4096

    @property
    def bits(self) -> int:
        """One bit per entry."""
        return 1

    def bound(self, d: int) -> float:
        """Return 1 - 1 / b for blocks of b entries, which a single entry among zeros reaches."""
        return 1 - 1 / min(self.block, d) if d else 0.0

    def fused_kernels(self) -> kernels.Fused:
        """Return the fused GPU kernels, which `sign` and `one_bit` share."""
        from quorate.exchange.encoding.kernels import signs

        return signs


def sign_bits(rows: Tensor, codes: Tensor, spare: Tensor) -> None:
    """Write 1 to the codes (r, b) of the entries that are negative, -0 included, and 0 to the others."""
    kind = anatomy(rows.dtype)
    integers = spare.view(kind.integer)
    torch.bitwise_right_shift(rows.view(kind.integer), kind.width - 1, out=integers)
    codes.copy_(integers).bitwise_and_(1)


def clamp_steps(steps: Tensor, most: float) -> Tensor:
    """Clamp quantisation steps in place, so that neither dividing by them nor multiplying them by `most` overflows."""
    numbers = torch.finfo(steps.dtype)
    return steps.clamp_(numbers.tiny, numbers.max / most * (1 - numbers.eps))


def decode_minifloats(codes: Tensor, mantissa: int, bias: int, out: Tensor) -> None:
    """Decode 8-bit floating-point codes, with `mantissa` mantissa bits and the given exponent bias, into `out`.

    Subnormal values are included; the codes that other formats use for infinity and NaN are ordinary values.
    """
    kind = anatomy(out.dtype)
    shift = kind.mantissa - mantissa
    numbers = out.view(kind.integer).copy_(codes.view(torch.int8)).bitwise_left_shift_(shift)
    numbers.bitwise_and_((0x7F << shift) - (1 << kind.width - 1))
    if kind.bias != bias:
        out.mul_(2.0 ** (kind.bias - bias))
