"""Triton kernels that encode and decode for `quorate.exchange.codecs.int8`.

Encoding reads 4 bytes per entry and writes 1, and 4 more if x keeps the residual; decoding reads 5 and writes 4.
"""

from __future__ import annotations

import torch
import triton
import triton.language as tl
from torch import Tensor

from quorate.exchange.encoding.kernels.tiles import EXACT, ROUNDING, launch_shape, load_masked, on, store_masked

MOST = 127
_NUMBERS = torch.finfo(torch.float32)
_EDGE = MOST * (1 - 4 * _NUMBERS.eps)
_LARGEST_STEP = _NUMBERS.max / MOST * (1 - _NUMBERS.eps)


def encode(x: Tensor, codes: Tensor, numbers: Tensor, block: int, *, take: bool) -> None:
    """Quantise x to int8 codes and one step per block on the GPU; see `Fused`."""
    rows, width, warps = launch_shape(block)
    with on(x):
        _encode[(triton.cdiv(len(numbers), rows),)](
            x, codes.view(torch.int8), numbers, len(x), len(numbers), _EDGE, _NUMBERS.tiny, _LARGEST_STEP,
            take, block, rows, width, num_warps=warps, **EXACT,
        )  # fmt: skip


def decode(total: Tensor, codes: Tensor, numbers: Tensor, block: int, share: float | None) -> None:
    """Decode int8 codes on the GPU, and add them to `total` or overwrite it; see `Fused`."""
    rows, width, warps = launch_shape(block)
    with on(total):
        _decode[(triton.cdiv(len(numbers), rows),)](
            total, codes.view(torch.int8), numbers, len(total), len(numbers), share or 0.0,
            share is not None, block, rows, width, num_warps=warps, **EXACT,
        )  # fmt: skip


@triton.jit
def _encode(
    x: tl.tensor,
    codes: tl.tensor,
    steps: tl.tensor,
    d: int,
    blocks: int,
    edge: float,
    least: float,
    most: float,
    TAKE: tl.constexpr,
    BLOCK: tl.constexpr,
    ROWS: tl.constexpr,
    WIDTH: tl.constexpr,
) -> None:
    """Kernel: quantise blocks of x to int8 codes and steps; with `TAKE`, leave the residual in x."""
    row = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)
    inside = tl.arange(0, WIDTH)[None, :]
    place, fits = row[:, None] * BLOCK + inside, inside < BLOCK
    whole = (tl.program_id(0).to(tl.int64) + 1) * (ROWS * BLOCK) <= d
    piece = load_masked(x, place, fits, d, whole)
    step = tl.div_rn(tl.max(tl.abs(piece), 1), edge)
    step = tl.minimum(tl.maximum(step, least), most)
    level = piece * tl.div_rn(tl.full((ROWS,), 1.0, tl.float32), step)[:, None]
    level = (level + ROUNDING) - ROUNDING
    store_masked(codes, place, level.to(tl.int8), fits, d, whole)
    tl.store(steps + row, step, mask=row < blocks)
    if TAKE:
        store_masked(x, place, piece - level * step[:, None], fits, d, whole)


@triton.jit
def _decode(
    total: tl.tensor,
    codes: tl.tensor,
    steps: tl.tensor,
    d: int,
    blocks: int,
    share: float,
    ADD: tl.constexpr,
    BLOCK: tl.constexpr,
    ROWS: tl.constexpr,
    WIDTH: tl.constexpr,
) -> None:
    """Kernel: multiply int8 codes by their block's step; with `ADD`, add `share` times the result to `total`."""
    row = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)
    inside = tl.arange(0, WIDTH)[None, :]
    place, fits = row[:, None] * BLOCK + inside, inside < BLOCK
    whole = (tl.program_id(0).to(tl.int64) + 1) * (ROWS * BLOCK) <= d
    step = tl.load(steps + row, mask=row < blocks, other=0.0)
    value = load_masked(codes, place, fits, d, whole).to(tl.float32) * step[:, None]
    if ADD:
        value = load_masked(total, place, fits, d, whole) + share * value
    store_masked(total, place, value, fits, d, whole)
