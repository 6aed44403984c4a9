"""Encodes and merges consecutive buckets on a GPU with a few launches, and without a read by the host."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.core.flat_views import read_slice, write_slice
from quorate.core.host_copies import copy_to_device
from quorate.core.messages import Message
from quorate.exchange.encoding.kernels import _FusedChanges
from quorate.programs.local_steps.change_buckets import ChangeBucket

LONGEST_CHUNK = 1 << 24
"""The most entries of one launch, which are copied from the model's tensors into flat memory."""
_ALIGNMENT = 16  # bytes


class _Chunk(NamedTuple):
    """The buckets of one launch.

    Args:
        table: Their rows of the kernels' table.
        longest: The entries of the longest one.
        flat: The memory for their parameters.
        views: See `read_slice`.
    """

    place: slice
    table: Tensor
    longest: int
    flat: Tensor
    views: dict[str, Any]


def _group(buckets: Sequence[ChangeBucket], most: int) -> list[slice]:
    """Return the slices of the buckets that have at most `most` entries together."""
    groups = []
    first = 0
    for number, bucket in enumerate(buckets):
        if bucket.place.stop - buckets[first].place.start > most:
            groups.append(slice(first, number))
            first = number
    return [*groups, slice(first, len(buckets))]


class FusedBuckets:
    """Buckets whose messages lie in one buffer of bytes: all scales, and then all codes.

    Args:
        scratch: Memory in float32 on the GPU, at least as long as each bucket.
    """

    def __init__(self, buckets: Sequence[ChangeBucket], kernels: _FusedChanges, scratch: Tensor) -> None:
        self.buckets = buckets
        self._kernels = kernels
        self._device = scratch.device
        self._code_counts = [len(each.template[0]) for each in buckets]
        self._scale_counts = [len(each.template[1]) for each in buckets]
        self._codes = slice(4 * sum(self._scale_counts), 4 * sum(self._scale_counts) + sum(self._code_counts))
        self._size = -(-self._codes.stop // _ALIGNMENT) * _ALIGNMENT
        first_codes = list(accumulate(self._code_counts, initial=self._codes.start))
        first_scales = list(accumulate(self._scale_counts, initial=0))
        self._chunks = []
        for group in _group(buckets, len(scratch)):
            places = [each.place for each in buckets[group]]
            whole = slice(places[0].start, places[-1].stop)
            starts = [each.start - whole.start for each in places]
            lengths = [each.stop - each.start for each in places]
            rows = list(zip(starts, lengths, first_codes[group], first_scales[group], strict=True))
            table = copy_to_device(torch.tensor(rows, dtype=torch.int64, device="cpu"), self._device)
            self._chunks.append(_Chunk(whole, table, max(lengths), scratch[: whole.stop - whole.start], {}))

    def _view_scales(self, buffer: Tensor) -> Tensor:
        return buffer[: self._codes.start].view(torch.float32).view(-1, 1)

    def split(self, buffer: Tensor) -> list[Message]:
        """Return each bucket's message, as views of a buffer."""
        codes = buffer[self._codes].split(self._code_counts)
        return list(zip(codes, self._view_scales(buffer).split(self._scale_counts), strict=True))

    def encode(self, local: Tensor, average: Tensor) -> Tensor:
        """Return the buffer of this worker's change, given its parameters (d,) and the average (d,)."""
        buffer = torch.empty(self._size, dtype=torch.uint8, device=self._device)
        for chunk in self._chunks:
            read_slice(local, chunk.place, chunk.flat, chunk.views)
            base = average[chunk.place].to(self._device)
            self._kernels.encode(chunk.flat, base, buffer, chunk.table, chunk.longest)
        return buffer

    def merge(
        self,
        local: Tensor,
        average: Tensor,
        terms: Sequence[Tensor | Sequence[Message]],
        shares: Sequence[float],
        own: int | None,
    ) -> None:
        """Add the weighted sum of the first terms to the average (d,), and that less the term `own` to `local` (d,).

        Args:
            terms: Each is a result of `encode`, or the buckets' messages in host memory, whose shapes are right.
        """
        buffers = torch.empty(len(terms), self._size, dtype=torch.uint8, device=self._device)
        for buffer, term in zip(buffers, terms, strict=True):
            buffer.copy_(term if isinstance(term, Tensor) else self._join(term), non_blocking=True)
        weights = copy_to_device(torch.tensor(shares, dtype=torch.float32, device="cpu"), self._device)
        for chunk in self._chunks:
            read_slice(local, chunk.place, chunk.flat, chunk.views)
            base = average[chunk.place].to(self._device)
            self._kernels.merge(chunk.flat, base, buffers, weights, own, chunk.table, chunk.longest)
            write_slice(local, chunk.place, chunk.flat, chunk.views)
            if average.device != self._device:
                average[chunk.place] = base

    def _join(self, messages: Sequence[Message]) -> Tensor:
        """Return the buffer of the buckets' messages, in pinned memory."""
        buffer = torch.empty(self._size, dtype=torch.uint8, device="cpu", pin_memory=self._device.type == "cuda")
        torch.cat([codes for codes, _ in messages], out=buffer[self._codes])
        scales = torch.cat([scales for _, scales in messages], out=self._view_scales(buffer))
        if not scales.amax().isfinite():
            codec = self.buckets[0].codec
            raise QuorateError(f"the numbers of a message of {codec} are not finite: it is damaged")
        return buffer
