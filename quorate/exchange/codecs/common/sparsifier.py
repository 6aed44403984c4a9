"""Sparsifiers: codecs that send some entries of an update as they are, and their indices.

The head holds the values (k,), ready for the next codec of a chain; the side holds their indices, encoded. A sparsifier
is biased: the residual, all other entries, is lost unless `error_feedback` keeps it.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from dataclasses import replace
from typing import Annotated, ClassVar

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.messages import Message, MessageProperties, Ragged, require
from quorate.core.prng import Rand, StepContext
from quorate.exchange.codecs import Plain, Side, State
from quorate.exchange.encoding import index_coding, top_k

Ratio = Annotated[float, Field(gt=0, le=1)]
_SPARSE = 0.5  # of d: more entries are drawn by a permutation of all


class Sparsifier(Plain, ABC):
    """Base class of the sparsifiers; each subclass defines which entries it selects, and how many at most."""

    exact: ClassVar[bool]
    """Whether the sparsifier always selects exactly `at_most` entries."""

    @abstractmethod
    def at_most(self, d: int) -> int:
        """Return the maximum number of entries that are selected out of d; at least 1, unless d is 0."""

    @abstractmethod
    def select(self, x: Tensor, at: StepContext) -> Tensor:
        """Return the indices of the chosen entries of x, of shape (d,): int64, ascending; x is only read."""

    def wire(self, before: MessageProperties) -> MessageProperties:
        """Declare that entry i of a message is another coordinate on every worker, so that messages can't be summed."""
        require(
            before.number == "real", "a sparsifier compares real numbers, but is given something else", "put it first"
        )
        return replace(before, aligned=False, summable=False)

    def emits(self, like: Tensor) -> Message:
        """Return tensors like the values and the encoded indices."""
        k, d = self.at_most(len(like)), len(like)
        if self.exact:
            return like.new_empty(k), like.new_empty(index_coding.size(k, d), dtype=index_coding.DTYPE)
        meta = like.to("meta")
        return Ragged((meta.new_empty(k), meta.new_empty(4 * k, dtype=index_coding.DTYPE)))

    def encode(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Return the chosen entries and their encoded indices."""
        chosen = self.select(x, at)
        return x[chosen], (self.encode_indices(chosen, len(x)).to(x.device),), state

    def take(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Encode the selected entries and zero them in x, which then holds the residual."""
        chosen = self.select(x, at)
        return top_k.take(x, chosen), (self.encode_indices(chosen, len(x)).to(x.device),), state

    def encode_indices(self, indices: Tensor, d: int) -> Tensor:
        """Encode the indices of the selected entries, each below d, as bytes."""
        return index_coding.encode(indices, d)

    def decode_indices(self, head: Tensor, side: Side, like: Tensor) -> Tensor:
        """Return the indices (k,) of a message's entries, ascending.

        Raises:
            QuorateError: if the message is not valid for this codec.
        """
        (encoded,) = side
        return index_coding.decode(encoded, len(head), len(like)).to(like.device)

    def decode(self, head: Tensor, side: Side, like: Tensor, at: StepContext) -> Tensor:
        """Return a vector with the sent entries; all others are zero."""
        return like.new_zeros(len(like)).scatter_(0, self.decode_indices(head, side, like), head)

    def add(self, total: Tensor, head: Tensor, side: Side, share: float, at: StepContext) -> None:
        """Add `share` times the message's entries to `total`, in O(k)."""
        total.index_add_(0, self.decode_indices(head, side, total), head, alpha=share)


def count(ratio: float, d: int) -> int:
    """Return k, the number of entries for a ratio k / d: at least 1, unless d is 0."""
    return min(d, max(1, round(ratio * d)))


def four_thirds(k: int, d: int) -> int:
    """Return 4 k / 3, capped at d: the most entries that an approximate top-k selection sends."""
    return min(d, 4 * k // 3)


def draw_distinct(k: int, d: int, rand: Rand) -> Tensor:
    """Draw k distinct integers below d, uniformly at random; O(k log k) if k is at most half of d.

    Returns:
        (k,), int64, ascending, below d, on the CPU.
    """
    generator = rand.generator()
    if k > _SPARSE * d:
        return torch.randperm(d, generator=generator, device="cpu")[:k].sort().values
    found = torch.empty(0, dtype=torch.int64, device="cpu")
    while len(found) < k:
        draws = math.ceil(-1.1 * d * math.log1p(-k / d)) + 16
        found = torch.cat([found, torch.randint(d, (draws,), generator=generator, device="cpu")]).unique()
    surplus = torch.randperm(len(found), generator=generator, device="cpu")[: len(found) - k]
    keep = torch.ones(len(found), dtype=torch.bool, device="cpu")
    keep[surplus] = False
    return found[keep]
