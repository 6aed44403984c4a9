"""The shards of training data that stay in their files: each worker reads one range of consecutive rows."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Literal

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.tasks.embeddings import SampleStream


class StreamShards:
    """A stream, divided into equal parts; the counterpart of `quorate.training.data_shards.DataShards`.

    Args:
        stream: The training data.
        size: The number of workers.

    Raises:
        RecipeError: If there are more workers than rows.
    """

    def __init__(self, stream: SampleStream, size: int) -> None:
        """Divide the stream into `size` ranges of consecutive rows of nearly equal length, one for each worker."""
        if len(stream) < size:
            raise RecipeError(f"{size} workers can't share {len(stream)} training rows", f"workers = {len(stream)}")
        self._stream = stream
        self._parts = [range(*ends) for ends in pairwise(len(stream) * rank // size for rank in range(size + 1))]
        self.weights: Sequence[float] | None = None
        """Each worker's fraction of the samples; they sum to 1. None if all are equal."""
        if len(stream) % size:
            self.weights = tuple(len(part) / len(stream) for part in self._parts)
        self._readers: dict[int, tuple[tuple[int, int], Iterator[tuple[Tensor, Tensor]]]] = {}

    def take(self, rank: int, step: int, size: int | Literal["full"]) -> tuple[Tensor, Tensor]:
        """Return x and y of a worker's batch in a step, counted from 0; consecutive steps are read fastest.

        After its last row, a worker continues with its first one. A worker with fewer rows than `size` uses all.

        Raises:
            QuorateError: If the size is no positive number, or a row is not valid.
        """
        size = require_batch(size)
        expected, batches = self._readers.pop(rank, (None, None))
        if batches is None or expected != (step, size):
            batches = self._read_batches(self._parts[rank], step, min(size, len(self._parts[rank])))
        batch = next(batches)
        self._readers[rank] = (step + 1, size), batches
        return batch

    def _read_batches(self, part: range, step: int, size: int) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield endless batches from a worker's range of rows, starting at a step and wrapping around at the end."""
        start, missing, pieces = part[step * size % len(part)], size, []
        while True:
            for block in self._stream.read(start, part.stop):
                x, y = block.x, block.y
                while len(y):
                    pieces.append((x[:missing], y[:missing]))
                    x, y, missing = x[missing:], y[missing:], max(0, missing - len(y))
                    if not missing:
                        xs, ys = zip(*pieces, strict=True)
                        yield pieces[0] if len(pieces) == 1 else (torch.cat(xs), torch.cat(ys))
                        missing, pieces = size, []
            start = part.start


def require_batch(size: int | Literal["full"]) -> int:
    """Validate the batch size for streamed rows, and return it.

    Raises:
        RecipeError: If it is not a positive number.
    """
    if size == "full" or size < 1:
        raise RecipeError(
            f"`batch` is the number of streamed rows per worker and step, at least 1; got {size!r}", "batch = 4096"
        )
    return size
