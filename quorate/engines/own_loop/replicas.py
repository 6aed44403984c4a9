"""Compares, averages and broadcasts the copies of tensors that workers hold. Copies that are equal are not sent."""

from __future__ import annotations

import hashlib
import itertools
import json
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from quorate.engines.own_loop._pieces import cut_into_pieces, read_piece, write_piece

_MESSAGE = 1 << 21  # bytes
_IN_FLIGHT = 2  # all-reduces at a time
_BLOCK = 1 << 20  # entries for which a checksum has one set of sums; checkpoints depend on this number
_PIECE = 1 << 17  # entries that a checksum reads at a time; it divides `_BLOCK`
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


def compute_checksum(tensors: Iterable[Tensor]) -> int:
    """Return a device-independent checksum of the tensors' bits, which detects accidental differences."""
    return _hash([sums for blocks in _sum_blocks(list(tensors)) for sums in blocks])


def compute_checksums(tensors: Sequence[Tensor]) -> list[int]:
    """Return the checksum of each tensor, with one host read for all."""
    return [_hash(blocks) for blocks in _sum_blocks(tensors)]


def _hash(sums: list[list[int]]) -> int:
    return int.from_bytes(hashlib.sha256(str(sums).encode()).digest()[:7], "big")


def _view_as_integers(tensor: Tensor) -> Tensor:
    """Return the bits of a tensor's values as integers; only a sparse or conjugated tensor is copied."""
    dense = tensor.detach().to_dense().resolve_conj()
    if dense.dtype == torch.complex128:
        dense = torch.view_as_real(dense)
    return dense.view(_INTEGERS[dense.element_size()])


def _sum_blocks(tensors: Sequence[Tensor]) -> list[list[list[int]]]:
    """Return for each block of each tensor the sums of its integers, of their cumulative sums and of their squares."""
    scratch: dict[torch.device, Tensor] = {}
    sums: dict[torch.device, list[Tensor]] = {}
    lengths = []
    for tensor in tensors:
        device = tensor.device
        if device not in scratch:
            longest = 2 * max(each.numel() for each in tensors)  # a complex number may be two integers
            scratch[device] = torch.empty(min(_PIECE, longest), dtype=torch.int64, device=device)
        integers = _view_as_integers(tensor)
        lengths.append(integers.numel())
        for piece in cut_into_pieces([integers], _PIECE):
            bits = read_piece(piece, scratch[device])
            squares = bits.mul_(bits).sum()
            cumulative = read_piece(piece, scratch[device]).cumsum_(0)
            sums.setdefault(device, []).append(torch.stack([cumulative[-1], cumulative.sum(), squares]))
    on_host = {device: iter(torch.stack(each).tolist()) for device, each in sums.items()}
    return [_join_sums(on_host.get(each.device, ()), length) for each, length in zip(tensors, lengths, strict=True)]


def _join_sums(pieces: Iterable[list[int]], length: int) -> list[list[int]]:
    """Return the sums of the blocks of a tensor from those of its pieces; they overflow as int64 does."""
    blocks = [[0, 0, 0] for _ in range(0, max(length, 1), _BLOCK)]
    for start, (total, cumulative, squares) in zip(range(0, length, _PIECE), pieces, strict=False):
        block = blocks[start // _BLOCK]
        block[1] += cumulative + block[0] * min(_PIECE, length - start)
        block[0] += total
        block[2] += squares
    return [[(each + 2**63) % 2**64 - 2**63 for each in block] for block in blocks]


class Replicas:
    """The workers that hold copies of the same tensors. All of them must call each method.

    Args:
        node: The node of these workers.
        device: The device on which tensors are summed. Gathering uses host memory.
    """

    def __init__(self, node: Any, device: torch.device) -> None:
        """Store the node of the workers that hold copies of the same tensors, and the device to use."""
        self.node = node
        self._device = device

    def gather_numbers(self, numbers: Sequence[int]) -> list[list[int]]:
        """All-gather a list of integers, and return each worker's list, by rank."""
        own = torch.tensor(numbers, dtype=torch.int64, device="cpu")
        return [each.tolist() for (each,) in self.node.all_gather((own,)).wait()]

    def gather_bytes(self, data: bytes) -> list[bytes]:
        """All-gather byte strings of any length, and return each worker's bytes, by rank."""
        lengths = [length for (length,) in self.gather_numbers([len(data)])]
        own = torch.frombuffer(bytearray(data.ljust(max(lengths))), dtype=torch.uint8)
        gathered = self.node.all_gather((own,)).wait()
        return [each[:length].numpy().tobytes() for (each,), length in zip(gathered, lengths, strict=True)]

    def gather_json(self, value: Any) -> list[Any]:
        """All-gather a value that JSON can hold, and return each worker's value, by rank."""
        return [json.loads(each) for each in self.gather_bytes(json.dumps(value).encode())]

    def gather_tensors(self, own: Mapping[str, Tensor]) -> list[Mapping[str, Tensor]]:
        """All-gather contiguous CPU tensors of any names and shapes, by rank; this worker's are not copied."""
        gathered: list[Mapping[str, Tensor]] = []
        for rank, types in enumerate(self.gather_json({name: describe_type(each) for name, each in own.items()})):
            if rank == self.node.rank:
                gathered.append(own)
            else:
                gathered.append({name: allocate(each, "cpu") for name, each in types.items()})
        as_bytes = [
            [each.view(-1).view(torch.uint8) for each in tensors.values() if each.numel()] for tensors in gathered
        ]
        longest = max(sum(map(len, each)) for each in as_bytes)
        scratch = torch.zeros(min(longest, _MESSAGE), dtype=torch.uint8, device="cpu")
        for pieces in itertools.zip_longest(*(cut_into_pieces(each, _MESSAGE) for each in as_bytes), fillvalue=()):
            read_piece(pieces[self.node.rank], scratch)
            for rank, (received,) in enumerate(self.node.all_gather((scratch,)).wait()):
                if rank != self.node.rank:
                    write_piece(pieces[rank], received)
        return gathered

    def find_different(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Return the tensors that are not equal on all workers."""
        if not tensors:
            return []
        checksums = zip(*self.gather_numbers(compute_checksums(tensors)), strict=True)
        return [tensor for tensor, found in zip(tensors, checksums, strict=True) if len(set(found)) > 1]

    def broadcast(self, tensors: Sequence[Tensor], source: int = 0) -> None:
        """Give tensors the values that they have on one worker, in place."""
        self.overwrite(self.find_different(tensors), source)

    def overwrite(self, tensors: Sequence[Tensor], source: int = 0) -> None:
        """Broadcast tensors without comparing them first, which needs no host read."""

        def start(flat: Tensor) -> Any:
            if self.node.rank != source:
                flat.zero_()
            return self.node.all_reduce(flat.view(torch.uint8))  # a sum of bytes keeps every bit

        for dtype, group in _group_by_dtype(tensors).items():
            self._reduce(group, dtype, start)

    def average(self, tensors: Sequence[Tensor], weight: float) -> None:
        """Replace floating-point tensors by their mean over the workers, in place.

        Args:
            weight: This worker's weight in the mean.
        """
        for dtype, group in _group_by_dtype(tensors).items():
            self._reduce(
                group, torch.promote_types(dtype, torch.float32), lambda flat: self.node.all_reduce(flat, weight)
            )

    def _reduce(self, tensors: Sequence[Tensor], dtype: torch.dtype, start: Callable[[Tensor], Any]) -> None:
        """Pass tensors piece by piece, as flat copies of a dtype, through an in-place collective."""
        length = min(_MESSAGE // dtype.itemsize, sum(each.numel() for each in tensors))
        in_flight: deque[tuple[Any, list[Tensor], Tensor]] = deque()

        def finish_oldest() -> Tensor:
            work, views, flat = in_flight.popleft()
            work.wait()
            write_piece(views, flat)
            return flat

        for piece in cut_into_pieces(tensors, length):
            if len(in_flight) == _IN_FLIGHT:
                scratch = finish_oldest()
            else:
                scratch = torch.empty(length, dtype=dtype, device=self._device)
            in_flight.append((start(read_piece(piece, scratch)), piece, scratch))
        while in_flight:
            finish_oldest()


def describe_type(tensor: Tensor) -> list[Any]:
    """Return a tensor's dtype and shape as JSON values."""
    return [str(tensor.dtype).removeprefix("torch."), list(tensor.shape)]


def allocate(description: Sequence[Any], device: torch.device | str) -> Tensor:
    """Return a tensor of zeros of the type that `describe_type` has described."""
    dtype, shape = description
    return torch.zeros(shape, dtype=getattr(torch, dtype), device=device)


def _group_by_dtype(tensors: Sequence[Tensor]) -> dict[torch.dtype, list[Tensor]]:
    groups: dict[torch.dtype, list[Tensor]] = {}
    for tensor in tensors:
        groups.setdefault(tensor.dtype, []).append(tensor)
    return groups
