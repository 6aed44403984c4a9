"""Rounds blocks of entries to a few bits each. A block becomes a *record*, which is a row of bytes.

Decoding gives the same bits on every device, since each of its sums is exact in float32.
"""

from __future__ import annotations

from functools import cache
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from quorate.exchange.encoding import bit_packing

ROTATION = 32
"""The number of entries that `rotate` mixes."""
SCALE_BYTES = 2
"""The length of the bfloat16 with which a rounded record begins."""
# The distance of 2 ** bits equally spaced levels that gives a standard normal variable the least squared error. Source:
# Max, "Quantizing for minimum distortion", IRE Transactions on Information Theory, 1960, table 2.
_SPACINGS = {1: 1.596, 2: 0.9957, 3: 0.5860, 4: 0.3352, 5: 0.1881}
_LARGEST_RESIDUAL = 4.0  # times the length of the values that it joins


class Code(Protocol):
    """Turns blocks (k, block) into records (k, record_bytes), and back."""

    @property
    def block(self) -> int:
        """The entries of a block."""

    @property
    def record_bytes(self) -> int:
        """The length of a record."""

    def encode(self, blocks: Tensor, residual: Tensor | None) -> tuple[Tensor, Tensor | None]:
        """Return the records and the next residual; both arguments are donated."""

    def decode(self, records: Tensor) -> Tensor:
        """Return the blocks."""


@cache
def _make_rotation(device: torch.device) -> Tensor:
    """Return a Hadamard matrix whose rows have fixed, irregular signs, so that equal entries are mixed, too."""
    matrix = torch.ones(1, 1, dtype=torch.float32, device="cpu")
    while len(matrix) < ROTATION:
        matrix = torch.cat([torch.cat([matrix, matrix], 1), torch.cat([matrix, -matrix], 1)])
    signs = matrix.new_tensor([1 - 2 * (0x8E3779B9 >> place & 1) for place in range(ROTATION)])
    return (signs[:, None] * matrix).to(device)


def rotate(blocks: Tensor) -> Tensor:
    """Mix entries from all parts of each block, after which they are nearly normal, and have one variance."""
    groups = blocks.view(len(blocks), ROTATION, -1).mT.reshape(-1, ROTATION)
    return (groups @ _make_rotation(blocks.device)).view_as(blocks)


def _add_residual(blocks: Tensor, residual: Tensor | None) -> Tensor:
    """Return the sum in the memory of `blocks`. A huge gradient, which a script clips, must leave nothing behind."""
    if residual is None:
        return blocks
    is_usual = torch.linalg.vector_norm(residual) < _LARGEST_RESIDUAL * torch.linalg.vector_norm(blocks)
    return blocks.addcmul_(residual, is_usual)


def _write_records(scales: Tensor, codes: Tensor, bits: int) -> Tensor:
    packed = bit_packing.pack(codes.view(-1), bits).view(len(codes), -1)
    return torch.cat([scales.view(torch.uint8), packed], 1)


def _read_records(records: Tensor, block: int, bits: int) -> tuple[Tensor, Tensor]:
    """Return the scales (k, 1) and the codes (k, block), in float32."""
    scales = records[:, :SCALE_BYTES].clone(memory_format=torch.contiguous_format).view(torch.bfloat16)
    codes = bit_packing.unpack(records[:, SCALE_BYTES:].reshape(-1), len(records) * block, bits)
    return scales.float(), codes.view(-1, block).float()


class Normal(NamedTuple):
    """For entries that `rotate` has made nearly normal.

    Args:
        is_unbiased: Whether a decoded block has all of the true one, plus noise. Otherwise it has the least error. It
            is then shorter than the true one, and the rest arrives in the next steps, so that no variance is added.
    """

    block: int
    bits: int
    is_unbiased: bool

    @property
    def record_bytes(self) -> int:
        """See `Code`, also for `encode` and `decode`."""
        return SCALE_BYTES + self.block * self.bits // 8

    @property
    def _middle(self) -> float:
        return ((1 << self.bits) - 1) / 2

    def encode(self, blocks: Tensor, residual: Tensor | None) -> tuple[Tensor, Tensor]:
        """Return the records and the next residual."""
        blocks = _add_residual(blocks, residual)
        lengths = torch.linalg.vector_norm(blocks, dim=1, keepdim=True)
        factors = (self.block**0.5 / _SPACINGS[self.bits] / lengths).nan_to_num_(posinf=0.0)
        levels = torch.mul(blocks, factors, out=residual).add_(self._middle).round_().clamp_(0, 2 * self._middle)
        codes = levels.to(torch.uint8)
        levels.sub_(self._middle)
        products = torch.linalg.vecdot(levels, blocks)[:, None]
        if self.is_unbiased:
            scales = lengths.square() / products
        else:
            scales = products / torch.linalg.vector_norm(levels, dim=1, keepdim=True).square()
        scales = torch.where(lengths == 0, 0.0, scales).bfloat16()
        return _write_records(scales, codes, self.bits), torch.addcmul(blocks, levels, scales, value=-1, out=levels)

    def decode(self, records: Tensor) -> Tensor:
        """Return the rotated blocks."""
        scales, codes = _read_records(records, self.block, self.bits)
        return codes.sub_(self._middle).mul_(scales)

    def decode_and_rotate_back(self, records: Tensor) -> Tensor:
        """Return the blocks as they were before `rotate`."""
        scales, codes = _read_records(records, self.block, self.bits)
        levels = codes.sub_(self._middle).view(-1, ROTATION)
        groups = (levels @ _make_rotation(records.device).T).view(len(codes), -1, ROTATION)
        torch.mul(groups.mT, scales.div_(ROTATION)[:, None], out=codes.view(len(codes), ROTATION, -1))
        return codes


class Uniform(NamedTuple):
    """For entries of any distribution. A block's largest one sets the scale, and zeros stay zeros."""

    block: int
    bits: int

    @property
    def record_bytes(self) -> int:
        """See `Code`."""
        return SCALE_BYTES + self.block * self.bits // 8

    @property
    def _most(self) -> int:
        return (1 << self.bits - 1) - 1

    def encode(self, blocks: Tensor, residual: Tensor | None) -> tuple[Tensor, Tensor]:
        """Return the records and the next residual. That of an entry is lost in a step without its gradient."""
        if residual is not None:
            blocks = _add_residual(blocks, residual.mul_(blocks.sign().abs_()))
        scales = (blocks.abs().amax(1, keepdim=True) / self._most).bfloat16()
        factors = scales.float().reciprocal_().nan_to_num_(posinf=0.0)
        levels = torch.mul(blocks, factors, out=residual).round_().clamp_(-self._most, self._most)
        codes = (levels + self._most).to(torch.uint8)
        return _write_records(scales, codes, self.bits), torch.addcmul(blocks, levels, scales, value=-1, out=levels)

    def decode(self, records: Tensor) -> Tensor:
        """Return the blocks."""
        scales, codes = _read_records(records, self.block, self.bits)
        return codes.sub_(self._most).mul_(scales)


class Exact(NamedTuple):
    """For entries that are sent as they are."""

    block: int
    dtype: torch.dtype

    @property
    def record_bytes(self) -> int:
        """See `Code`."""
        return self.block * self.dtype.itemsize

    def encode(self, blocks: Tensor, residual: Tensor | None) -> tuple[Tensor, None]:
        """Return the bytes of the blocks."""
        return blocks.view(torch.uint8), None

    def decode(self, records: Tensor) -> Tensor:
        """Return the blocks, which share the memory of the records."""
        return records.view(self.dtype)
