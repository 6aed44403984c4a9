"""Triton kernels that encode a streaming worker's change, and merge the workers' messages into its model.

One launch serves many buckets, so that the host needs few for a large model. Their messages lie in one buffer of
bytes. A table (buckets, 4) of int64 has each bucket's first entry, its number of entries, its first byte of codes, and
the position of its first scale if the buffer is read as float32.

A block that is not finite gets the scale NaN. The host finds that in the message, and so needs no read of its own.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
import triton
import triton.language as tl
from torch import Tensor

from quorate.exchange.encoding.kernels.packed import find_limits, pack, quantize
from quorate.exchange.encoding.kernels.tiles import EXACT, launch_shape, on

_GROUPS = tl.constexpr(128)  # of a block of `sparse_sign`, each of 3 entries and 3 bits
_SIGN_BITS = tl.constexpr(3)
_TINY = tl.constexpr(torch.finfo(torch.float32).tiny)


@dataclass(frozen=True)
class Changes:
    """The kernels of a codec; see `_FusedChanges`.

    Args:
        bits: The length of a code: 2, 4 or 8 for a uniform quantiser, and 3 for `sparse_sign`.
        reach: The value of a uniform quantiser's largest code, as a share of a block's largest absolute value.
    """

    bits: int
    block: int
    reach: float = 1.0

    def encode(self, x: Tensor, base: Tensor, message: Tensor, table: Tensor, longest: int) -> None:
        """Write the messages of x - base."""
        rows, width, warps = launch_shape(self.block)
        grid = (triton.cdiv(longest, rows * self.block), len(table))
        arguments = (x, base, message, message.view(torch.float32), table)
        with on(x):
            if self.bits == _SIGN_BITS.value:
                _encode_signs[grid](*arguments, rows, num_warps=warps, **EXACT)
            else:
                shape = (self.bits, self.block, rows, width)
                _encode_uniform[grid](*arguments, self.reach, *find_limits(self.bits), *shape, num_warps=warps, **EXACT)

    def merge(
        self, x: Tensor, base: Tensor, messages: Tensor, shares: Tensor, own: int | None, table: Tensor, longest: int
    ) -> None:
        """Add the weighted sum of the first messages to `base`, and that sum less the message `own` to x."""
        rows, width, warps = launch_shape(self.block)
        with on(x):
            _merge[(triton.cdiv(longest, rows * self.block), len(table))](
                x, base, messages, messages.view(torch.float32), table, shares, messages.stride(0),
                len(shares), -1 if own is None else own, self.bits, self.block, rows, width, num_warps=warps, **EXACT,
            )  # fmt: skip


@triton.jit
def _read_table(table: tl.tensor) -> tuple[tl.tensor, tl.tensor, tl.tensor, tl.tensor]:
    """Return the row of this program's bucket."""
    row = table + 4 * tl.program_id(1)
    return tl.load(row), tl.load(row + 1), tl.load(row + 2), tl.load(row + 3)


@triton.jit
def _load_change(x: tl.tensor, base: tl.tensor, place: tl.tensor, fits: tl.tensor) -> tuple[tl.tensor, tl.tensor]:
    """Return the rows of x - base with 0 for entries that are not finite, and the count of those in each row."""
    change = tl.load(x + place, mask=fits, other=0.0) - tl.load(base + place, mask=fits, other=0.0)
    is_finite = tl.abs(change) < float("inf")
    return tl.where(is_finite, change, 0.0), tl.sum(tl.where(is_finite, 0, 1), 1)


@triton.jit
def _encode_uniform(
    x: tl.tensor,
    base: tl.tensor,
    codes: tl.tensor,
    scales: tl.tensor,
    table: tl.tensor,
    reach: float,
    edge: float,
    least: float,
    most: float,
    BITS: tl.constexpr,
    BLOCK: tl.constexpr,
    ROWS: tl.constexpr,
    WIDTH: tl.constexpr,
) -> None:
    """Kernel: quantise `ROWS` blocks of a bucket's change."""
    start, d, first_code, first_scale = _read_table(table)
    row = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)
    inside = tl.arange(0, WIDTH)[None, :]
    place = row[:, None] * BLOCK + inside
    change, faults = _load_change(x, base, start + place, (inside < BLOCK) & (place < d))
    level, step = quantize(change, reach, edge, least, most, ROWS)
    byte = tl.arange(0, WIDTH * BITS // 8)[None, :]
    target = row[:, None] * (BLOCK * BITS // 8) + byte
    fits = (byte < BLOCK * BITS // 8) & (8 * target < d * BITS)
    tl.store(codes + first_code + target, pack(level, BITS, ROWS, WIDTH), mask=fits)
    tl.store(scales + first_scale + row, tl.where(faults > 0, float("nan"), step), mask=row * BLOCK < d)


@triton.jit
def _encode_signs(
    x: tl.tensor, base: tl.tensor, codes: tl.tensor, scales: tl.tensor, table: tl.tensor, ROWS: tl.constexpr
) -> None:
    """Kernel: encode `ROWS` blocks of a bucket's change as `sparse_sign` does."""
    start, d, first_code, first_scale = _read_table(table)
    row = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)
    best = tl.full((ROWS, _GROUPS), -1, tl.int32)
    largest = tl.zeros((ROWS, _GROUPS), tl.float32)
    faults = tl.zeros((ROWS,), tl.int32)
    for member in tl.static_range(3):
        place = (3 * row[:, None] + member) * _GROUPS + tl.arange(0, _GROUPS)[None, :]
        change, more_faults = _load_change(x, base, start + place, place < d)
        key = change.to(tl.int32, bitcast=True) & 0x7FFFFFFC | member  # the magnitude, whose last bits are the place
        largest = tl.where(key > best, change, largest)
        best = tl.maximum(key, best)
        faults += more_faults

    top = tl.maximum(tl.max(tl.abs(largest), 1), tl.full((ROWS,), _TINY, tl.float32))
    size = tl.div_rn(tl.abs(largest), tl.broadcast_to(top[:, None], (ROWS, _GROUPS)))
    is_sent = size * (2 * tl.sum(size, 1))[:, None] > tl.sum(size * size, 1)[:, None]
    mean = tl.div_rn(tl.sum(tl.where(is_sent, size, 0.0), 1), tl.maximum(tl.sum(is_sent.to(tl.float32), 1), 1.0))
    exists = row * (3 * _GROUPS) < d
    tl.store(scales + first_scale + row, tl.where(faults > 0, float("nan"), mean * top), mask=exists)

    code = tl.where(is_sent, 2 * ((best & 3) + 1) + (largest < 0).to(tl.int32), 0)
    words = tl.sum(tl.reshape(code, (ROWS, _GROUPS // 8, 8)) << (3 * tl.arange(0, 8))[None, None, :], 2)
    target = codes + first_code + 3 * (row[:, None] * (_GROUPS // 8) + tl.arange(0, _GROUPS // 8)[None, :])
    for byte in tl.static_range(3):
        tl.store(target + byte, (words >> 8 * byte & 255).to(tl.uint8), mask=exists[:, None])


@triton.jit
def _decode(
    codes: tl.tensor,
    scales: tl.tensor,
    row: tl.tensor,
    inside: tl.tensor,
    d: tl.tensor,
    BITS: tl.constexpr,
    BLOCK: tl.constexpr,
) -> tl.tensor:
    """Return the values of some blocks of a bucket's message."""
    fits = (inside < BLOCK) & (row[:, None] * BLOCK + inside < d)
    scale = tl.load(scales + row, mask=row * BLOCK < d, other=0.0)[:, None]
    if BITS == _SIGN_BITS:
        bit = inside % _GROUPS * BITS
        source = codes + row[:, None] * (_GROUPS * BITS // 8) + bit // 8
        low = tl.load(source, mask=fits, other=0).to(tl.int32)
        high = tl.load(source + 1, mask=fits & (bit % 8 + BITS > 8), other=0).to(tl.int32)
        code = (low | high << 8) >> bit % 8 & 7
        value = tl.where(code >> 1 == inside // _GROUPS + 1, (1 - 2 * (code & 1)).to(tl.float32) * scale, 0.0)
    else:
        bit = inside * BITS
        packed = tl.load(codes + row[:, None] * (BLOCK * BITS // 8) + bit // 8, mask=fits, other=0).to(tl.int32)
        field = packed >> bit % 8 & (1 << BITS) - 1
        value = ((field ^ 1 << BITS - 1) - (1 << BITS - 1)).to(tl.float32) * scale  # with the sign extended
    return value


@triton.jit
def _merge(
    x: tl.tensor,
    base: tl.tensor,
    codes: tl.tensor,
    scales: tl.tensor,
    table: tl.tensor,
    shares: tl.tensor,
    stride: int,
    COUNT: tl.constexpr,
    OWN: tl.constexpr,
    BITS: tl.constexpr,
    BLOCK: tl.constexpr,
    ROWS: tl.constexpr,
    WIDTH: tl.constexpr,
) -> None:
    """Kernel: merge `COUNT` messages, which are `stride` bytes apart, into `ROWS` blocks of a bucket."""
    start, d, first_code, first_scale = _read_table(table)
    row = tl.program_id(0).to(tl.int64) * ROWS + tl.arange(0, ROWS)
    inside = tl.arange(0, WIDTH)[None, :]
    size = tl.cast(stride, tl.int64)
    total = tl.zeros((ROWS, WIDTH), tl.float32)
    for rank in range(COUNT):
        offset = rank * size
        value = _decode(codes + offset + first_code, scales + offset // 4 + first_scale, row, inside, d, BITS, BLOCK)
        share = tl.broadcast_to(tl.load(shares + rank), (ROWS, WIDTH))
        total = tl.fma(share, value, total)  # as `add_` with `alpha` rounds

    place = row[:, None] * BLOCK + inside
    fits = (inside < BLOCK) & (place < d)
    tl.store(base + start + place, tl.load(base + start + place, mask=fits) + total, mask=fits)
    if OWN >= 0:
        offset = OWN * size
        total -= _decode(codes + offset + first_code, scales + offset // 4 + first_scale, row, inside, d, BITS, BLOCK)
    tl.store(x + start + place, tl.load(x + start + place, mask=fits) + total, mask=fits)
