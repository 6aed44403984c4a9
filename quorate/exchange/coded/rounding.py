"""Rounds blocks of entries to multiples of a scale. A block becomes a *record*, which is a row of bytes.

Decoding gives the same bits on every device, since each product of a level and a scale is exact in float32.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from quorate.exchange.coded.compiled import find_loops
from quorate.exchange.encoding import bit_packing

SCALE_BYTES = 2
"""The length of the bfloat16 with which a rounded record begins."""
# Entries below so many scales become 0. The nearest level would add variance, so that Adam would take shorter steps:
# the workload `cautious` of the benchmarks then loses 2 % more of its progress, and needs a sixth more bits.
_DEAD_ZONE = 0.65
# The share of the residual that joins the next message. With all of it, the noise doubles, and `cautious` ends worse.
# With a quarter, the entries in the dead zone arrive later, and `halves` ends worse.
_FEEDBACK = 0.5
_LARGEST_RESIDUAL = 4.0  # times the length of the values that it joins


class Code(Protocol):
    """Turns blocks (k, block) into records (k, record_bytes), and back."""

    @property
    def block(self) -> int:
        """The entries of a block."""

    @property
    def record_bytes(self) -> int:
        """The length of a record."""

    @property
    def is_compressed(self) -> bool:
        """Whether most levels are small, so that a message holds the records in an entropy code."""

    def encode(self, blocks: Tensor, least_scales: Tensor, residual: Tensor | None) -> tuple[Tensor, Tensor | None]:
        """Return the records and the next residual, given each block's least scale (k,). All arguments are donated."""

    def average(self, records: Tensor) -> tuple[Tensor, Tensor]:
        """Return the mean of the blocks for some terms' records (terms, k, record_bytes), and its least scales.

        With these scales, rounding the mean adds as much error as rounding the terms has left in it.
        """

    def decode(self, records: Tensor) -> Tensor:
        """Return the blocks."""


def _drop_if_huge(residual: Tensor, blocks: Tensor) -> None:
    """Zero the residual of a huge gradient, which a script clips, so that nothing of it stays behind."""
    residual.mul_(torch.linalg.vector_norm(residual) < _LARGEST_RESIDUAL * torch.linalg.vector_norm(blocks))


class Uniform(NamedTuple):
    """Equally spaced levels; see `Code`. A block's scale rises above its least one if its largest entry needs that.

    Args:
        is_compressed: Otherwise, zeros stay zeros, and so the residual of an entry is lost in a step without its
            gradient.
    """

    block: int
    bits: int
    is_compressed: bool = False

    @property
    def record_bytes(self) -> int:
        """The length of a record."""
        return SCALE_BYTES + self.block * self.bits // 8

    @property
    def _most(self) -> int:
        """The highest level, which is also the code of the level 0."""
        return (1 << self.bits - 1) - 1

    def encode(self, blocks: Tensor, least_scales: Tensor, residual: Tensor | None) -> tuple[Tensor, Tensor]:
        """Return the records and the next residual."""
        if residual is None:
            residual = torch.zeros_like(blocks)
        keeps_zeros = not self.is_compressed
        if loops := find_loops(blocks):
            records = blocks.new_empty(len(blocks), self.record_bytes, dtype=torch.uint8)
            arrays = (blocks.numpy(), least_scales.numpy(), residual.numpy())
            loops.encode(*arrays, (_LARGEST_RESIDUAL, _FEEDBACK, _DEAD_ZONE), self.bits, keeps_zeros, records.numpy())
            return records, residual
        if keeps_zeros:
            residual.mul_(blocks.sign().abs_())
        _drop_if_huge(residual, blocks)
        blocks.add_(residual, alpha=_FEEDBACK)
        scales = torch.maximum(blocks.abs().amax(1) / self._most, least_scales).bfloat16()[:, None]
        factors = scales.float().reciprocal_().nan_to_num_(posinf=0.0)
        levels = torch.nn.functional.hardshrink(blocks * factors, _DEAD_ZONE).round_().clamp_(-self._most, self._most)
        residual.mul_(1 - _FEEDBACK).add_(blocks).addcmul_(levels, scales, value=-1)
        packed = bit_packing.pack(levels.add_(self._most).to(torch.uint8).view(-1), self.bits)
        return torch.cat([scales.view(torch.uint8), packed.view(len(blocks), -1)], 1), residual

    def average(self, records: Tensor) -> tuple[Tensor, Tensor]:
        """Return the mean of the blocks, and its least scales."""
        terms, count, _ = records.shape
        if loops := find_loops(records):
            mean = records.new_empty(count, self.block, dtype=torch.float32)
            least_scales = mean.new_empty(count)
            loops.average(records.numpy(), self.bits, mean.numpy(), least_scales.numpy())
            return mean, least_scales
        scales = _read_scales(records).view(terms, count).double()  # whose squares may exceed float32
        least_scales = (torch.linalg.vector_norm(scales, dim=0) / terms).float()
        return self.decode(records.flatten(0, 1)).view(terms, count, self.block).mean(0), least_scales

    def decode(self, records: Tensor) -> Tensor:
        """Return the blocks."""
        if loops := find_loops(records):
            blocks = records.new_empty(len(records), self.block, dtype=torch.float32)
            loops.decode(records.numpy(), self.bits, blocks.numpy())
            return blocks
        codes = bit_packing.unpack(records[:, SCALE_BYTES:].reshape(-1), len(records) * self.block, self.bits)
        return codes.view(-1, self.block).float().sub_(self._most).mul_(_read_scales(records))


def _read_scales(records: Tensor) -> Tensor:
    return records[..., :SCALE_BYTES].clone(memory_format=torch.contiguous_format).view(torch.bfloat16)


class Exact(NamedTuple):
    """For entries that are sent as they are; see `Code`."""

    block: int
    dtype: torch.dtype
    is_compressed: bool = False

    @property
    def record_bytes(self) -> int:
        """The length of a record."""
        return self.block * self.dtype.itemsize

    def encode(self, blocks: Tensor, least_scales: Tensor, residual: Tensor | None) -> tuple[Tensor, None]:
        """Return the bytes of the blocks."""
        return blocks.view(torch.uint8), None

    def average(self, records: Tensor) -> tuple[Tensor, Tensor]:
        """Return the mean of the blocks, and scales of 0."""
        mean = self.decode(records).mean(0)
        return mean, mean.new_zeros(len(mean))

    def decode(self, records: Tensor) -> Tensor:
        """Return the blocks, which share the memory of the records."""
        return records.view(self.dtype)
