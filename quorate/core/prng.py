"""Random streams as functions of (seed, purpose): equal arguments give equal numbers on every engine, in any order.

There is no generator with a hidden state, so a run can be replayed from any checkpoint.
"""

from __future__ import annotations

from dataclasses import dataclass
from hashlib import blake2b
from typing import NamedTuple

import torch


@dataclass(frozen=True)
class Rand:
    """A seeded random stream, from which `fold` derives independent child streams."""

    seed: int

    def fold(self, *names: str | int) -> Rand:
        """Derive the stream for a purpose, e.g. `rand.fold("batch", rank, epoch)`.

        Strings and integers differ: `fold("1")` and `fold(1)` are different streams.
        """
        key = repr((self.seed, *names)).encode()
        return Rand(int.from_bytes(blake2b(key, digest_size=8).digest(), "big") >> 1)

    def generator(self, device: torch.device | str = "cpu") -> torch.Generator:
        """Return a fresh torch generator at the start of this stream."""
        return torch.Generator(device).manual_seed(self.seed)


class StepContext(NamedTuple):
    """The step and worker for which a message is encoded; random numbers of codecs may depend on nothing else."""

    step: int
    rank: int
    size: int
    rand: Rand

    @property
    def shared(self) -> Rand:
        """The stream of this step that all workers share."""
        return self.rand.fold("shared", self.step)

    @property
    def own(self) -> Rand:
        """The stream of this step and this worker."""
        return self.rand.fold("own", self.step, self.rank)
