"""Rounds blocks of entries to a few bits each. A block becomes a *record*, which is a row of bytes.

Decoding gives the same bits on every device, since each of its sums is exact in float32.
"""

from __future__ import annotations

from functools import cache
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from quorate.exchange.coded.compiled import find_loops
from quorate.exchange.encoding import bit_packing

SCALE_BYTES = 2
"""The length of the bfloat16 with which a rounded record begins."""
_MIXED = 32  # entries that a rotation mixes
# The distance of 2 ** bits equally spaced levels that gives a standard normal variable the least squared error. Source:
# Max, "Quantizing for minimum distortion", IRE Transactions on Information Theory, 1960, table 2.
_SPACINGS = {2: 0.9957, 4: 0.3352, 5: 0.1881}
# The share of the residual that joins the next unbiased message. All of it would double the noise from step to step,
# which the sharp directions amplify: the workload `noise` of the benchmarks then ends worse.
_UNBIASED_FEEDBACK = 0.25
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

    def average(self, records: Tensor) -> Tensor:
        """Return the mean of the blocks for some terms' records (terms, k, record_bytes), as `encode` takes it."""

    def decode(self, records: Tensor) -> Tensor:
        """Return the blocks."""


@cache
def _make_hadamard(device: torch.device) -> Tensor:
    matrix = torch.ones(1, 1, dtype=torch.float32, device="cpu")
    while len(matrix) < _MIXED:
        matrix = torch.cat([torch.cat([matrix, matrix], 1), torch.cat([matrix, -matrix], 1)])
    return matrix.to(device)


@cache
def _make_signs(block: int, device: torch.device) -> Tensor:
    """Return fixed, irregular signs (block,), so that equal entries are mixed, too."""
    signs = [1 - 2 * (0x8E3779B9 >> place * _MIXED // block & 1) for place in range(block)]
    return torch.tensor(signs, dtype=torch.float32, device="cpu").to(device)


def rotate(blocks: Tensor) -> Tensor:
    """Mix entries from all parts of each block, which is donated. They are then nearly normal, with one variance."""
    signs = _make_signs(blocks.shape[1], blocks.device)
    if loops := find_loops(blocks):
        loops.rotate(blocks.numpy(), signs.numpy())
        return blocks
    groups = blocks.mul_(signs).view(len(blocks), _MIXED, -1).mT
    return (groups @ _make_hadamard(blocks.device)).reshape(blocks.shape)


def _drop_if_huge(residual: Tensor, blocks: Tensor) -> Tensor:
    """Zero the residual of a huge gradient, which a script clips, so that nothing of it stays behind."""
    return residual.mul_(torch.linalg.vector_norm(residual) < _LARGEST_RESIDUAL * torch.linalg.vector_norm(blocks))


def _write_records(scales: Tensor, codes: Tensor, bits: int) -> Tensor:
    packed = bit_packing.pack(codes.view(-1), bits).view(len(codes), -1)
    return torch.cat([scales.view(torch.uint8), packed], 1)


def _read_records(records: Tensor, block: int, bits: int) -> tuple[Tensor, Tensor]:
    """Return the scales (k, 1) and the codes (k, block), in float32."""
    scales = records[:, :SCALE_BYTES].clone(memory_format=torch.contiguous_format).view(torch.bfloat16)
    codes = bit_packing.unpack(records[:, SCALE_BYTES:].reshape(-1), len(records) * block, bits)
    return scales.float(), codes.view(-1, block).float()


def _average(records: Tensor, block: int, bits: int, middle: float) -> Tensor:
    """Return the mean of the blocks, whose code `middle` stands for 0."""
    if loops := find_loops(records):
        mean = records.new_empty(records.shape[1], block, dtype=torch.float32)
        loops.average(records.numpy(), bits, float(middle), mean.numpy())
        return mean
    scales, codes = _read_records(records.flatten(0, 1), block, bits)
    return codes.sub_(middle).mul_(scales).view(len(records), -1, block).mean(0)


class Normal(NamedTuple):
    """For entries that `rotate` has made nearly normal; see `Code`. Only `decode` undoes the rotation.

    Args:
        is_unbiased: Whether a decoded block has all of the true one, plus noise. Otherwise it has the least error. It
            is then shorter than the true one, and the rest arrives in the next steps, so that no variance is added.
    """

    block: int
    bits: int
    is_unbiased: bool

    @property
    def record_bytes(self) -> int:
        """The length of a record."""
        return SCALE_BYTES + self.block * self.bits // 8

    @property
    def _middle(self) -> float:
        return ((1 << self.bits) - 1) / 2

    def encode(self, blocks: Tensor, residual: Tensor | None) -> tuple[Tensor, Tensor]:
        """Return the records and the next residual."""
        if residual is None:
            residual = torch.zeros_like(blocks)
        spacing = _SPACINGS[self.bits]
        feedback = _UNBIASED_FEEDBACK if self.is_unbiased else 1.0
        if loops := find_loops(blocks):
            records = blocks.new_empty(len(blocks), self.record_bytes, dtype=torch.uint8)
            settings = ((_LARGEST_RESIDUAL, spacing, feedback), self.bits, self.is_unbiased)
            loops.encode_normal(blocks.numpy(), residual.numpy(), *settings, records.numpy())
            return records, residual
        blocks.add_(_drop_if_huge(residual, blocks), alpha=feedback)
        lengths = torch.linalg.vector_norm(blocks, dim=1, keepdim=True)
        factors = (self.block**0.5 / spacing / lengths).nan_to_num_(posinf=0.0)
        levels = (blocks * factors).add_(self._middle).round_().clamp_(0, 2 * self._middle)
        codes = levels.to(torch.uint8)
        levels.sub_(self._middle)
        products = torch.linalg.vecdot(levels, blocks)[:, None]
        if self.is_unbiased:
            scales = lengths.square() / products
        else:
            scales = products / torch.linalg.vector_norm(levels, dim=1, keepdim=True).square()
        scales = torch.where((lengths == 0) | lengths.isinf(), lengths, scales).bfloat16()
        residual.mul_(1 - feedback).add_(blocks).addcmul_(levels, scales, value=-1)
        return _write_records(scales, codes, self.bits), residual

    def average(self, records: Tensor) -> Tensor:
        """Return the mean of the rotated blocks."""
        return _average(records, self.block, self.bits, self._middle)

    def decode(self, records: Tensor) -> Tensor:
        """Return the blocks as they were before `rotate`."""
        signs = _make_signs(self.block, records.device)
        if loops := find_loops(records):
            blocks = records.new_empty(len(records), self.block, dtype=torch.float32)
            loops.decode_and_rotate_back(records.numpy(), self.bits, self._middle, signs.numpy(), blocks.numpy())
            return blocks
        scales, codes = _read_records(records, self.block, self.bits)
        groups = codes.sub_(self._middle).view(len(codes), -1, _MIXED) @ _make_hadamard(records.device)
        return groups.mT.reshape(codes.shape).mul_(signs).mul_(scales.div_(_MIXED))


class Uniform(NamedTuple):
    """For entries of any distribution; see `Code`. A block's largest one sets the scale, and zeros stay zeros."""

    block: int
    bits: int

    @property
    def record_bytes(self) -> int:
        """The length of a record."""
        return SCALE_BYTES + self.block * self.bits // 8

    @property
    def _most(self) -> int:
        return (1 << self.bits - 1) - 1

    def encode(self, blocks: Tensor, residual: Tensor | None) -> tuple[Tensor, Tensor]:
        """Return the records and the next residual. That of an entry is lost in a step without its gradient."""
        if residual is None:
            residual = torch.zeros_like(blocks)
        if loops := find_loops(blocks):
            records = blocks.new_empty(len(blocks), self.record_bytes, dtype=torch.uint8)
            loops.encode_uniform(blocks.numpy(), residual.numpy(), _LARGEST_RESIDUAL, self.bits, records.numpy())
            return records, residual
        blocks.add_(_drop_if_huge(residual.mul_(blocks.sign().abs_()), blocks))
        scales = (blocks.abs().amax(1, keepdim=True) / self._most).bfloat16()
        factors = scales.float().reciprocal_().nan_to_num_(posinf=0.0)
        levels = torch.mul(blocks, factors, out=residual).round_().clamp_(-self._most, self._most)
        codes = (levels + self._most).to(torch.uint8)
        return _write_records(scales, codes, self.bits), torch.addcmul(blocks, levels, scales, value=-1, out=levels)

    def average(self, records: Tensor) -> Tensor:
        """Return the mean of the blocks."""
        return _average(records, self.block, self.bits, self._most)

    def decode(self, records: Tensor) -> Tensor:
        """Return the blocks."""
        return self.average(records[None])


class Exact(NamedTuple):
    """For entries that are sent as they are; see `Code`."""

    block: int
    dtype: torch.dtype

    @property
    def record_bytes(self) -> int:
        """The length of a record."""
        return self.block * self.dtype.itemsize

    def encode(self, blocks: Tensor, residual: Tensor | None) -> tuple[Tensor, None]:
        """Return the bytes of the blocks."""
        return blocks.view(torch.uint8), None

    def average(self, records: Tensor) -> Tensor:
        """Return the mean of the blocks."""
        return self.decode(records).mean(0)

    def decode(self, records: Tensor) -> Tensor:
        """Return the blocks, which share the memory of the records."""
        return records.view(self.dtype)
