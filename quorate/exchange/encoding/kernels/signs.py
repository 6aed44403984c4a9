"""Triton kernels for the codecs `sign` (one mean per block) and `one_bit` (two); eight signs make a byte.

Encoding reads 4 bytes per entry and writes 1/8, and 4 more if x keeps the residual; decoding reads 4 1/8 and writes 4.
"""

from __future__ import annotations

import torch
import triton
import triton.language as tl
from torch import Tensor

from quorate.exchange.encoding.kernels.tiles import EXACT, launch_shape, load_masked, on, store_masked

_MOST = torch.finfo(torch.float32).max


def encode(x: Tensor, codes: Tensor, numbers: Tensor, block: int, *, take: bool) -> None:
    """Quantise x to packed sign bits and per-block means on the GPU; see `Fused`."""
    rows, width, warps = launch_shape(block)
    with on(x):
        _encode[(triton.cdiv(len(numbers), rows),)](
            x, codes, numbers, len(x), len(numbers), _MOST,
            numbers.shape[1] == 2, take, block, rows, width // 8, num_warps=warps, **EXACT,
        )  # fmt: skip


def decode(total: Tensor, codes: Tensor, numbers: Tensor, block: int, share: float | None) -> None:
    """Decode packed sign bits on the GPU, and add them to `total` or overwrite it; see `Fused`."""
    rows, width, warps = launch_shape(block)
    with on(total):
        _decode[(triton.cdiv(len(numbers), rows),)](
            total, codes, numbers, len(total), len(numbers), share or 0.0,
            numbers.shape[1] == 2, share is not None, block, rows, width // 8, num_warps=warps, **EXACT,
        )  # fmt: skip


@triton.jit
def _decode_signs(negative: tl.tensor, first: tl.tensor, second: tl.tensor, PAIR: tl.constexpr) -> tl.tensor:
    """Map sign bits (rows, bytes, 8) to values, given each block's means (rows,), rounding as the CPU codecs do."""
    plus = first[:, None, None]
    minus = (second - first)[:, None, None] + plus if PAIR else -plus
    return tl.where(negative, minus, plus)


@triton.jit
def _encode(
    x: tl.tensor,
    codes: tl.tensor,
    numbers: tl.tensor,
    d: int,
    blocks: int,
    most: float,
    PAIR: tl.constexpr,
    TAKE: tl.constexpr,
    BLOCK: tl.constexpr,
    ROWS: tl.constexpr,
    BYTES: tl.constexpr,
) -> None:
    """Kernel: pack the sign bits of blocks of x and compute their means; with `TAKE`, leave the residual in x."""
    row = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)
    byte = tl.arange(0, BYTES)
    bit = tl.arange(0, 8)[None, None, :]
    inside = byte[None, :, None] * 8 + bit
    place, fits = row[:, None, None] * BLOCK + inside, inside < BLOCK
    whole = (tl.program_id(0).to(tl.int64) + 1) * (ROWS * BLOCK) <= d
    piece = load_masked(x, place, fits, d, whole)
    negative = piece.to(tl.int32, bitcast=True) < 0
    packed = tl.sum(tl.where(negative, 1 << bit, 0), 2)
    start = row[:, None] * BLOCK + byte[None, :] * 8
    there = (byte[None, :] * 8 < BLOCK) & (start < d)
    tl.store(codes + start // 8, packed.to(tl.uint8), mask=there)
    length = tl.maximum(tl.minimum(d - row * BLOCK, BLOCK), 1).to(tl.float32)
    if PAIR:
        below = tl.sum(tl.sum(negative.to(tl.int32), 2), 1).to(tl.float32)
        above = tl.maximum(length - below, 1.0)
        below = tl.maximum(below, 1.0)
        # Entries are divided before they are summed, so that the sum does not overflow.
        first = tl.sum(tl.sum(tl.maximum(piece, 0.0) / above[:, None, None], 2), 1)
        second = tl.sum(tl.sum(tl.minimum(piece, 0.0) / below[:, None, None], 2), 1)
        first = tl.minimum(first, most / 2)
        second = tl.maximum(second, -most / 2)
        tl.store(numbers + 2 * row, first, mask=row < blocks)
        tl.store(numbers + 2 * row + 1, second, mask=row < blocks)
    else:
        first = tl.minimum(tl.sum(tl.sum(tl.abs(piece), 2), 1), most) / length
        second = first
        tl.store(numbers + row, first, mask=row < blocks)
    if TAKE:
        store_masked(x, place, piece - _decode_signs(negative, first, second, PAIR), fits, d, whole)


@triton.jit
def _decode(
    total: tl.tensor,
    codes: tl.tensor,
    numbers: tl.tensor,
    d: int,
    blocks: int,
    share: float,
    PAIR: tl.constexpr,
    ADD: tl.constexpr,
    BLOCK: tl.constexpr,
    ROWS: tl.constexpr,
    BYTES: tl.constexpr,
) -> None:
    """Kernel: decode sign bits to their block's means; with `ADD`, add `share` times the result to `total`."""
    row = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)
    byte = tl.arange(0, BYTES)
    bit = tl.arange(0, 8)[None, None, :]
    inside = byte[None, :, None] * 8 + bit
    place, fits = row[:, None, None] * BLOCK + inside, inside < BLOCK
    whole = (tl.program_id(0).to(tl.int64) + 1) * (ROWS * BLOCK) <= d
    start = row[:, None] * BLOCK + byte[None, :] * 8
    there = (byte[None, :] * 8 < BLOCK) & (start < d)
    packed = tl.load(codes + start // 8, mask=there, other=0).to(tl.int32)
    negative = ((packed[:, :, None] >> bit) & 1) != 0
    if PAIR:
        first = tl.load(numbers + 2 * row, mask=row < blocks, other=0.0)
        second = tl.load(numbers + 2 * row + 1, mask=row < blocks, other=0.0)
    else:
        first = tl.abs(tl.load(numbers + row, mask=row < blocks, other=0.0))
        second = first
    value = _decode_signs(negative, first, second, PAIR)
    if ADD:
        value = load_masked(total, place, fits, d, whole) + share * value
    store_masked(total, place, value, fits, d, whole)
