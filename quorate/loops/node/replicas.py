"""Compares, averages and broadcasts the copies of tensors that workers hold. Copies that are equal are not sent."""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from quorate.loops.script.checksums import compute_checksums
from quorate.loops.script.pieces import cut_into_pieces, read_piece, write_piece

_MESSAGE = 1 << 21  # bytes
_SHORT = 184  # bytes that travel with their length; a message costs more than that anyway
_LENGTH = 8  # bytes
_IN_FLIGHT = 2  # all-reduces at a time


class Replicas:
    """The workers that hold copies of the same tensors. All of them must call each method.

    Args:
        node: The node of these workers.
        device: The device on which tensors are summed. Gathering uses host memory.
        piece: The bytes that one call sums.
    """

    def __init__(self, node: Any, device: torch.device, piece: int = _MESSAGE) -> None:
        """Store the node of the workers that hold copies of the same tensors, and the device to use."""
        self.node = node
        self.device = device
        self._piece = piece

    def _start_sum(self, flat: Tensor, scale: float = 1.0) -> Any:
        """Start an all-reduce; a loop that knows the machines has given the node one that crosses each link once."""
        return getattr(self.node, "_sum_by_machines", self.node.all_reduce)(flat, scale)

    def gather_numbers(self, numbers: Sequence[int]) -> list[list[int]]:
        """All-gather a list of integers, and return each worker's list, by rank."""
        own = torch.tensor(numbers, dtype=torch.int64, device="cpu")
        gathered: list[list[int]] = self.node._gather_numbers(own).tolist()
        return gathered

    def gather_floats(self, numbers: Sequence[float]) -> list[list[float]]:
        """Do the same with a list of floats."""
        own = torch.tensor(numbers, dtype=torch.float64, device="cpu")
        gathered: list[list[float]] = self.node._gather_numbers(own).tolist()
        return gathered

    def gather_bytes(self, data: bytes) -> list[bytes]:
        """All-gather byte strings of any length, and return each worker's bytes, by rank."""
        rows = self._gather_padded(len(data).to_bytes(_LENGTH, "little") + data[:_SHORT], _LENGTH + _SHORT)
        lengths = [int.from_bytes(each[:_LENGTH], "little") for each in rows]
        rows = [each[_LENGTH:] for each in rows] if max(lengths) <= _SHORT else self._gather_padded(data, max(lengths))
        return [each[:length] for each, length in zip(rows, lengths, strict=True)]

    def _gather_padded(self, data: bytes, length: int) -> list[bytes]:
        own = torch.frombuffer(bytearray(data.ljust(length)), dtype=torch.uint8)
        return [each.numpy().tobytes() for each in self.node._gather_numbers(own)]

    def gather_json(self, value: Any) -> list[Any]:
        """All-gather a value that JSON can hold, and return each worker's value, by rank."""
        return [json.loads(each) for each in self.gather_bytes(json.dumps(value).encode())]

    def find_different(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Return the tensors that are not equal on all workers."""
        if not tensors:
            return []
        own = compute_checksums(tensors)
        if self.node.size > 2 and len({digest for (digest,) in self.gather_numbers([hash(tuple(own))])}) == 1:
            return []  # without the long lists of many workers
        checksums = zip(*self.gather_numbers(own), strict=True)
        return [tensor for tensor, found in zip(tensors, checksums, strict=True) if len(set(found)) > 1]

    def broadcast(self, tensors: Sequence[Tensor], source: int = 0) -> None:
        """Give tensors the values that they have on one worker, in place."""
        self.overwrite(self.find_different(tensors), source)

    def overwrite(self, tensors: Sequence[Tensor], source: int = 0) -> None:
        """Broadcast tensors without comparing them first, which needs no host read."""

        def start(flat: Tensor) -> Any:
            if self.node.rank != source:
                flat.zero_()
            return self._start_sum(flat.view(torch.uint8))  # a sum of bytes keeps every bit

        for dtype, group in _group_by_dtype(tensors).items():
            self._reduce(group, dtype, start)

    def average(self, tensors: Sequence[Tensor], weight: float) -> None:
        """Replace floating-point tensors by their mean over the workers, in place.

        Args:
            weight: This worker's weight in the mean.
        """
        for dtype, group in _group_by_dtype(tensors).items():
            self._reduce(group, torch.promote_types(dtype, torch.float32), lambda flat: self._start_sum(flat, weight))

    def _reduce(self, tensors: Sequence[Tensor], dtype: torch.dtype, start: Callable[[Tensor], Any]) -> None:
        """Pass tensors piece by piece, as flat copies of a dtype, through an in-place collective."""
        length = min(self._piece // dtype.itemsize, sum(each.numel() for each in tensors))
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
                scratch = torch.empty(length, dtype=dtype, device=self.device)
            in_flight.append((start(read_piece(piece, scratch)), piece, scratch))
        while in_flight:
            finish_oldest()


def _group_by_dtype(tensors: Sequence[Tensor]) -> dict[torch.dtype, list[Tensor]]:
    groups: dict[torch.dtype, list[Tensor]] = {}
    for tensor in tensors:
        groups.setdefault(tensor.dtype, []).append(tensor)
    return groups
