"""The index of the largest entry of each block: one pass that reads x and writes 8 bytes per block.

Magnitudes of floating-point numbers are ordered like the integers of their bits, with NaN the largest. Magnitude and
position make one 64-bit number, whose maximum gives the index.
"""

from __future__ import annotations

import torch
import triton
import triton.language as tl
from torch import Tensor

from quorate.exchange.encoding.kernels.tiles import launch_shape, load_masked, on


def largest_of_blocks(x: Tensor, block: int) -> Tensor:
    """Return the index of each block's largest-magnitude entry, the first of ties: (ceil(d / block),), int64.

    Args:
        x: the vector, of shape (d,).
        block: the number of entries per block, at most `LONGEST`; the last block may be shorter.
    """
    blocks, (rows, width, warps) = triton.cdiv(len(x), block), launch_shape(block)
    indices = x.new_empty(blocks, dtype=torch.int64)
    with on(x):
        _largest[(triton.cdiv(blocks, rows),)](x, indices, len(x), blocks, block, rows, width, num_warps=warps)
    return indices


@triton.jit
def _largest(
    x: tl.tensor, indices: tl.tensor, d: int, blocks: int, BLOCK: tl.constexpr, ROWS: tl.constexpr, WIDTH: tl.constexpr
) -> None:
    """Kernel: write the index of the largest-magnitude entry of each block."""
    row = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)
    inside = tl.arange(0, WIDTH)[None, :]
    place = row[:, None] * BLOCK + inside
    whole = (tl.program_id(0).to(tl.int64) + 1) * (ROWS * BLOCK) <= d
    piece = load_masked(x, place, inside < BLOCK, d, whole).to(tl.float32)
    bits = piece.to(tl.int32, bitcast=True) & 0x7FFFFFFF
    key = tl.where((inside < BLOCK) & (place < d), (bits.to(tl.int64) << 32) | (WIDTH - inside), -1)
    best = WIDTH - (tl.max(key, 1) & 0xFFFFFFFF)
    tl.store(indices + row, row * BLOCK + best, mask=row < blocks)
