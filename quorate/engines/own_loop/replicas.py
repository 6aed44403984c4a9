"""Compares, averages and broadcasts the copies of tensors that workers hold. Copies that are equal are not sent."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

_BUCKET = 1 << 26  # bytes of a message
_PIECE = 1 << 20  # entries that a checksum reads at a time
_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64, 16: torch.int64}


def compute_checksum(tensors: Iterable[Tensor]) -> int:
    """Return a device-independent checksum of the tensors' bits, which detects accidental differences."""
    sums = []
    for tensor in tensors:
        for piece in _flatten(tensor).view(_INTEGERS[tensor.element_size()]).split(_PIECE):
            bits = piece.long()
            sums.append(torch.stack([bits.sum(), bits.cumsum(0).sum(), (bits * bits).sum()]).tolist())
    return int.from_bytes(hashlib.sha256(str(sums).encode()).digest()[:7], "big")


def _flatten(tensor: Tensor) -> Tensor:
    """Return a tensor's values as a detached, dense, contiguous 1-D tensor."""
    dense = tensor.detach().to_dense().resolve_conj()
    return (
        dense.reshape(-1).contiguous() if dense.numel() > 1 else dense.new_empty(dense.numel()).copy_(dense.reshape(-1))
    )


class Replicas:
    """The workers that hold copies of the same tensors. All of them must call each method.

    Args:
        node: The node of these workers.
        device: The device of the tensors that are sent.
    """

    def __init__(self, node: Any, device: torch.device) -> None:
        """Store the node of the workers that hold copies of the same tensors, and the device to use."""
        self.node, self._device = node, device

    def gather_numbers(self, numbers: Sequence[int]) -> list[list[int]]:
        """All-gather a list of integers, and return each worker's list, by rank."""
        own = torch.tensor(numbers, dtype=torch.int64, device=self._device)
        return [each.tolist() for (each,) in self.node.all_gather((own,)).wait()]

    def gather_bytes(self, data: bytes) -> list[bytes]:
        """All-gather byte strings of any length, and return each worker's bytes, by rank."""
        lengths = [length for (length,) in self.gather_numbers([len(data)])]
        own = torch.frombuffer(bytearray(data.ljust(max(lengths))), dtype=torch.uint8).to(self._device)
        gathered = self.node.all_gather((own,)).wait()
        return [each[:length].cpu().numpy().tobytes() for (each,), length in zip(gathered, lengths, strict=True)]

    def find_different(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Return the tensors that are not equal on all workers."""
        if not tensors:
            return []
        checksums = zip(*self.gather_numbers([compute_checksum([each]) for each in tensors]), strict=True)
        return [tensor for tensor, found in zip(tensors, checksums, strict=True) if len(set(found)) > 1]

    def broadcast(self, tensors: Sequence[Tensor]) -> None:
        """Give tensors the values that they have on the first worker, in place."""
        for bucket in _split_into_buckets(self.find_different(tensors)):
            flat = torch.cat([each.reshape(-1).to(self._device) for each in bucket])
            if self.node.rank:
                flat.zero_()
            self.node.all_reduce(flat.view(torch.uint8)).wait()  # a sum of bytes keeps every bit
            _unflatten_into(flat, bucket)

    def average(self, tensors: Sequence[Tensor], weight: float) -> None:
        """Replace floating-point tensors by their mean over the workers, in place.

        Args:
            weight: This worker's weight in the mean.
        """
        for bucket in _split_into_buckets(tensors):
            dtype = torch.promote_types(bucket[0].dtype, torch.float32)
            flat = torch.cat([each.reshape(-1).to(self._device, dtype) for each in bucket])
            _unflatten_into(self.node.all_reduce(flat, weight).wait(), bucket)


def _split_into_buckets(tensors: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    """Yield the tensors in buckets of one dtype and of a limited size."""
    for dtype in dict.fromkeys(each.dtype for each in tensors):
        bucket, size = list[Tensor](), 0
        for tensor in (each for each in tensors if each.dtype == dtype):
            bucket.append(tensor)
            size += tensor.nbytes
            if size >= _BUCKET:
                yield bucket
                bucket, size = [], 0
        if bucket:
            yield bucket


def _unflatten_into(flat: Tensor, tensors: Sequence[Tensor]) -> None:
    """Copy consecutive slices of a flat tensor into `tensors`, in place."""
    for tensor, part in zip(tensors, flat.split([each.numel() for each in tensors]), strict=True):
        tensor.copy_(part.view(tensor.shape))
