"""Entries that exceed a threshold: one pass finds them, and a second one reads only these.

The first pass reads x, and writes for each tile the number of entries that exceed the threshold and the positions of
the first 32 of them: 68 bytes for 8,192. A prefix sum over the tiles gives every entry its place in the result. The
second pass reads the entries, a sector of 32 bytes each, and writes 12 bytes. A tile with more than 32 of them is read
again as a whole.
"""

from __future__ import annotations

import torch
import triton
import triton.language as tl
from torch import Tensor

from quorate.exchange.encoding.kernels.tiles import load_tile, on

_TILE = 2048
_ROOM = 32  # 16 times the expected number in a tile if one in 1,000 entries is chosen
_TOGETHER = 16  # tiles per program of the second pass


def above(x: Tensor, threshold: float) -> tuple[Tensor, Tensor]:
    """Return indices, int64 and ascending, and absolute values of the entries of x that exceed a threshold.

    Both are (m,). The threshold and the absolute values are rounded to float32.
    """
    d, tiles = len(x), triton.cdiv(len(x), _TILE)
    counts = x.new_empty(tiles, dtype=torch.int32)
    places = x.new_empty(tiles, _ROOM, dtype=torch.int16)
    with on(x):
        _find[(tiles,)](x, threshold, counts, places, d, _TILE, _ROOM, num_warps=4)
        ends = counts.cumsum(0, dtype=torch.int64)
        count, most = torch.stack([ends[-1], counts.max()]).tolist()
        indices = x.new_empty(count, dtype=torch.int64)
        magnitudes = x.new_empty(count, dtype=torch.float32)
        if count:
            programs = (triton.cdiv(tiles, _TOGETHER),)
            _fetch[programs](x, counts, ends, places, indices, magnitudes, tiles, _TILE, _ROOM, _TOGETHER, num_warps=4)
        if most > _ROOM:
            _reread[(tiles,)](x, threshold, counts, ends, indices, magnitudes, d, _TILE, _ROOM, num_warps=4)
    return indices, magnitudes


@triton.jit
def _find(
    x: tl.tensor,
    threshold: float,
    counts: tl.tensor,
    places: tl.tensor,
    d: int,
    TILE: tl.constexpr,
    ROOM: tl.constexpr,
) -> None:
    """Kernel: count each tile's entries above the threshold, and record the positions of the first `ROOM`."""
    tile = tl.program_id(0).to(tl.int64)
    first = tile * TILE
    inside = tl.arange(0, TILE)
    chosen = (tl.abs(load_tile(x, first, d, TILE)) > threshold) & (first + inside < d)
    count = tl.sum(chosen.to(tl.int32), 0)
    tl.store(counts + tile, count)
    if count > 0:
        position = tl.cumsum(chosen.to(tl.int32), 0) - 1
        tl.store(places + tile * ROOM + position, inside.to(tl.int16), mask=chosen & (position < ROOM))


@triton.jit
def _fetch(
    x: tl.tensor,
    counts: tl.tensor,
    ends: tl.tensor,
    places: tl.tensor,
    indices: tl.tensor,
    magnitudes: tl.tensor,
    tiles: int,
    TILE: tl.constexpr,
    ROOM: tl.constexpr,
    TOGETHER: tl.constexpr,
) -> None:
    """Kernel: write the indices and magnitudes of the recorded entries, for tiles with at most `ROOM` of them."""
    tile = tl.program_id(0).to(tl.int64) * TOGETHER + tl.arange(0, TOGETHER)
    count = tl.load(counts + tile, mask=tile < tiles, other=0)
    start = tl.load(ends + tile, mask=tile < tiles, other=0) - count
    slot = tl.arange(0, ROOM)
    there = (slot[None, :] < count[:, None]) & (count <= ROOM)[:, None]
    inside = tl.load(places + tile[:, None] * ROOM + slot[None, :], mask=there, other=0)
    index = tile[:, None] * TILE + inside
    magnitude = tl.abs(tl.load(x + index, mask=there, other=0.0).to(tl.float32))
    target = start[:, None] + slot[None, :]
    tl.store(indices + target, index, mask=there)
    tl.store(magnitudes + target, magnitude, mask=there)


@triton.jit
def _reread(
    x: tl.tensor,
    threshold: float,
    counts: tl.tensor,
    ends: tl.tensor,
    indices: tl.tensor,
    magnitudes: tl.tensor,
    d: int,
    TILE: tl.constexpr,
    ROOM: tl.constexpr,
) -> None:
    """Kernel: rescan each tile with more than `ROOM` entries above the threshold, and write all of them."""
    tile = tl.program_id(0).to(tl.int64)
    count = tl.load(counts + tile)
    if count > ROOM:
        index = tile * TILE + tl.arange(0, TILE)
        magnitude = tl.abs(load_tile(x, tile * TILE, d, TILE))
        chosen = (magnitude > threshold) & (index < d)
        target = tl.load(ends + tile) - count + tl.cumsum(chosen.to(tl.int32), 0) - 1
        tl.store(indices + target, index, mask=chosen)
        tl.store(magnitudes + target, magnitude, mask=chosen)
