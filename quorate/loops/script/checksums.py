"""Checksums of the bits of tensors, computed on their devices with little memory."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor

from quorate.loops.script.pieces import cut_into_pieces, read_piece

_BLOCK = 1 << 20  # entries for which a checksum has one set of sums; checkpoints depend on this number
_PIECE = 1 << 17  # entries that a checksum reads at a time; it divides `_BLOCK`
_MANY = 1 << 26  # entries from which whole blocks are read, to launch fewer kernels
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def compute_checksum(tensors: Iterable[Tensor]) -> int:
    """Return a device-independent checksum of the tensors' bits, which detects accidental differences."""
    return hash_sums([sums for blocks in sum_blocks(list(tensors)) for sums in blocks])


def compute_checksums(tensors: Sequence[Tensor]) -> list[int]:
    """Return the checksum of each tensor, with one host read for all."""
    return [hash_sums(blocks) for blocks in sum_blocks(tensors)]


def hash_sums(sums: list[list[int]]) -> int:
    """Return a checksum of 56 bits, given the sums of blocks."""
    return int.from_bytes(hashlib.sha256(str(sums).encode()).digest()[:7], "big")


def _view_as_integers(tensor: Tensor) -> Tensor:
    """Return the bits of a tensor's values as integers; only a sparse or conjugated tensor is copied."""
    dense = tensor.detach().to_dense().resolve_conj()
    if dense.dtype == torch.complex128:
        dense = torch.view_as_real(dense)
    return dense.view(_INTEGERS[dense.element_size()])


def sum_blocks(tensors: Sequence[Tensor]) -> list[list[list[int]]]:
    """Return for each block of each tensor the sums of its integers, of their cumulative sums and of their squares."""
    scratch: dict[torch.device, Tensor] = {}
    sums: dict[torch.device, list[Tensor]] = {}
    lengths = []
    step = _PIECE
    if sum(each.numel() for each in tensors if not each.is_cpu) >= _MANY:
        step = _BLOCK
    for tensor in tensors:
        device = tensor.device
        if device not in scratch:
            longest = 2 * max(each.numel() for each in tensors)  # a complex number may be two integers
            scratch[device] = torch.empty(min(step, longest), dtype=torch.int64, device=device)
        integers = _view_as_integers(tensor)
        lengths.append(integers.numel())
        for piece in cut_into_pieces([integers], step):
            bits = read_piece(piece, scratch[device])
            squares = bits.mul_(bits).sum()
            cumulative = read_piece(piece, scratch[device]).cumsum_(0)
            sums.setdefault(device, []).append(torch.stack([cumulative[-1], cumulative.sum(), squares]))
    on_host = {device: iter(torch.stack(each).tolist()) for device, each in sums.items()}
    return [
        _join_sums(on_host.get(each.device, ()), length, step) for each, length in zip(tensors, lengths, strict=True)
    ]


def _join_sums(pieces: Iterable[list[int]], length: int, step: int) -> list[list[int]]:
    """Return the sums of the blocks of a tensor from those of its pieces of `step` entries, as int64."""
    blocks = [[0, 0, 0] for _ in range(0, max(length, 1), _BLOCK)]
    for start, (total, cumulative, squares) in zip(range(0, length, step), pieces, strict=False):
        block = blocks[start // _BLOCK]
        block[1] += cumulative + block[0] * min(step, length - start)
        block[0] += total
        block[2] += squares
    return [[(each + 2**63) % 2**64 - 2**63 for each in block] for block in blocks]
