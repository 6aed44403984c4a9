"""Triton kernels that encode and decode for the codecs `int2` and `int4`, whose bytes hold several codes.

Each replaces the many operators that quantise and pack by one launch, and reads each entry once.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
import triton
import triton.language as tl
from torch import Tensor

from quorate.exchange.encoding.kernels.tiles import EXACT, ROUNDING, launch_shape, load_masked, on, store_masked

_NUMBERS = torch.finfo(torch.float32)


@dataclass(frozen=True)
class Packed:
    """The kernels of a uniform quantiser; see `Fused`.

    Args:
        bits: The length of a code, 2 or 4.
        reach: The value of the largest code, as a share of a block's largest absolute value.
    """

    bits: int
    reach: float

    def encode(self, x: Tensor, codes: Tensor, numbers: Tensor, block: int, *, take: bool) -> None:
        """Quantise x to packed codes and one step per block."""
        rows, width, warps = launch_shape(block)
        with on(x):
            _encode[(triton.cdiv(len(numbers), rows),)](
                x, codes, numbers, len(x), len(codes), len(numbers), self.reach, *find_limits(self.bits),
                take, self.bits, block, rows, width, num_warps=warps, **EXACT,
            )  # fmt: skip

    def decode(self, total: Tensor, codes: Tensor, numbers: Tensor, block: int, share: float | None) -> None:
        """Decode packed codes, and add them to `total` or overwrite it."""
        rows, width, warps = launch_shape(block)
        with on(total):
            _decode[(triton.cdiv(len(numbers), rows),)](
                total, codes, numbers, len(total), len(codes), len(numbers), share or 0.0,
                share is not None, self.bits, block, rows, width, num_warps=warps, **EXACT,
            )  # fmt: skip


def find_limits(bits: int) -> tuple[float, float, float]:
    """Return the level to which entries are clamped, and the least and the largest step."""
    most = (1 << bits - 1) - 1
    return most * (1 - 4 * _NUMBERS.eps), _NUMBERS.tiny, _NUMBERS.max / most * (1 - _NUMBERS.eps)


@triton.jit
def quantize(
    piece: tl.tensor, reach: float, edge: float, least: float, most: float, ROWS: tl.constexpr
) -> tuple[tl.tensor, tl.tensor]:
    """Return the levels of blocks, as whole numbers in float32, and each block's step; see `find_limits`."""
    step = tl.div_rn(tl.max(tl.abs(piece), 1) * reach, edge)
    step = tl.minimum(tl.maximum(step, least), most)
    level = piece * tl.div_rn(tl.full((ROWS,), 1.0, tl.float32), step)[:, None]
    return (tl.minimum(tl.maximum(level, -edge), edge) + ROUNDING) - ROUNDING, step


@triton.jit
def pack(level: tl.tensor, BITS: tl.constexpr, ROWS: tl.constexpr, WIDTH: tl.constexpr) -> tl.tensor:
    """Return the bytes that hold the levels of blocks."""
    fields = tl.reshape(level.to(tl.int32) & ((1 << BITS) - 1), (ROWS, WIDTH * BITS // 8, 8 // BITS))
    return tl.sum(fields << (tl.arange(0, 8 // BITS) * BITS)[None, None, :], 2).to(tl.uint8)


@triton.jit
def _encode(
    x: tl.tensor,
    codes: tl.tensor,
    steps: tl.tensor,
    d: int,
    size: int,
    blocks: int,
    reach: float,
    edge: float,
    least: float,
    most: float,
    TAKE: tl.constexpr,
    BITS: tl.constexpr,
    BLOCK: tl.constexpr,
    ROWS: tl.constexpr,
    WIDTH: tl.constexpr,
) -> None:
    """Kernel: quantise blocks of x to `size` bytes and to steps; with `TAKE`, leave the residual in x."""
    row = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)
    inside = tl.arange(0, WIDTH)[None, :]
    place = row[:, None] * BLOCK + inside
    whole = (tl.program_id(0).to(tl.int64) + 1) * (ROWS * BLOCK) <= d
    piece = load_masked(x, place, inside < BLOCK, d, whole)
    level, step = quantize(piece, reach, edge, least, most, ROWS)
    byte = tl.arange(0, WIDTH * BITS // 8)[None, :]
    target = row[:, None] * (BLOCK * BITS // 8) + byte
    store_masked(codes, target, pack(level, BITS, ROWS, WIDTH), byte < BLOCK * BITS // 8, size, whole)
    tl.store(steps + row, step, mask=row < blocks)
    if TAKE:
        store_masked(x, place, piece - level * step[:, None], inside < BLOCK, d, whole)


@triton.jit
def _decode(
    total: tl.tensor,
    codes: tl.tensor,
    steps: tl.tensor,
    d: int,
    size: int,
    blocks: int,
    share: float,
    ADD: tl.constexpr,
    BITS: tl.constexpr,
    BLOCK: tl.constexpr,
    ROWS: tl.constexpr,
    WIDTH: tl.constexpr,
) -> None:
    """Kernel: multiply the codes of `size` bytes by their block's step; with `ADD`, add `share` times that."""
    row = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)
    whole = (tl.program_id(0).to(tl.int64) + 1) * (ROWS * BLOCK) <= d
    byte = tl.arange(0, WIDTH * BITS // 8)[None, :]
    source = row[:, None] * (BLOCK * BITS // 8) + byte
    packed = load_masked(codes, source, byte < BLOCK * BITS // 8, size, whole).to(tl.int32)
    fields = (packed[:, :, None] >> (tl.arange(0, 8 // BITS) * BITS)[None, None, :]) & ((1 << BITS) - 1)
    level = (tl.reshape(fields, (ROWS, WIDTH)) ^ (1 << BITS - 1)) - (1 << BITS - 1)  # extends the sign
    value = level.to(tl.float32) * tl.load(steps + row, mask=row < blocks, other=0.0)[:, None]
    inside = tl.arange(0, WIDTH)[None, :]
    place = row[:, None] * BLOCK + inside
    if ADD:
        value = load_masked(total, place, inside < BLOCK, d, whole) + share * value
    store_masked(total, place, value, inside < BLOCK, d, whole)
