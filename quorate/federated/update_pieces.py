"""Reads and sums uncompressed updates in pieces, so that a server never has a whole one in memory.

Every entry goes through the same operations as in a sum of whole updates, so the result has the same bits.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Protocol, runtime_checkable

import torch
from torch import Tensor

from quorate.core.memory import scale_size
from quorate.core.missing_gradients import empty_sum, mark

PIECE = 1 << 18
"""Number of elements per chunk: it fits into the processor's cache, and is a multiple of every vector width."""
LARGE_BYTES = 1 << 24
"""The size above which an update is read in pieces."""


@runtime_checkable
class ReplyInFile(Protocol):
    """A reply whose tensors are in a file."""

    def read_piece(self, name: str, start: int, out: Tensor) -> Tensor:
        """Fill `out` (n,) with the elements of a message's first tensor from index `start` on, and return it."""


def is_large_update(like: Tensor) -> bool:
    """Return whether updates shaped like `like` (d,) are large enough to be read in chunks."""
    return scale_size(like.numel() * like.element_size()) > LARGE_BYTES


def read_pieces(reply: ReplyInFile, name: str, like: Tensor) -> Iterator[Tensor]:
    """Yield an update (d,) in chunks that all reuse one buffer."""
    buffer = like.new_empty(PIECE)
    for start in range(0, len(like), PIECE):
        yield reply.read_piece(name, start, buffer[: len(like) - start])


def sum_pieces(replies: Sequence[ReplyInFile], weights: Sequence[float], name: str, like: Tensor) -> Iterator[Tensor]:
    """Yield the weighted sum of updates (d,), added in the given order, in chunks that all reuse one buffer."""
    total, buffer = empty_sum(like[:PIECE]), like.new_empty(PIECE)
    for start in range(0, len(like), PIECE):
        piece = mark(total[: len(like) - start])
        for reply, weight in zip(replies, weights, strict=True):
            piece.add_(reply.read_piece(name, start, buffer[: len(piece)]), alpha=weight)
        yield piece


def squared_norm(pieces: Iterable[Tensor]) -> float | None:
    """Return the squared L2 norm of a vector given in chunks, which may overflow; None if an element is not finite."""
    total = 0.0
    for piece in pieces:
        square = float(torch.vdot(piece, piece).real)
        if not math.isfinite(square) and not piece.isfinite().all():
            return None
        total += square
    return total
