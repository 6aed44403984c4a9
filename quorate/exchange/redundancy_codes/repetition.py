"""Repetition: groups of 2s + 1 workers compute the same batches, and the majority result of each group is used.

Source: Chen, Wang, Charles and Papailiopoulos, "DRACO: Byzantine-resilient distributed training via redundant
gradients", ICML 2018, section 3.

With at most s wrong results in every group, the mean has the bits of a run without any. The vote compares bits, so
honest replicas must compute the same bits. They do if they compute the same batches in the same order with the same
number of torch threads, the same version of torch and processors of the same kind. These break it: another number of
threads, another instruction set (AVX2 on one, AVX-512 on another), another device or library (MKL, cuDNN), atomic
additions on a GPU (`torch.use_deterministic_algorithms(True)` refuses them), dropout drawn from a worker's own stream,
and batch normalisation with statistics of other batches. For machines that differ there is `tolerance`: results then
agree if they are close.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from math import isfinite
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.errors import RunError
from quorate.exchange import replica_votes
from quorate.exchange.redundancy_codes import Decoded
from quorate.exchange.redundancy_codes.common.row_sums import sum_in_order


@dataclass(frozen=True)
class Repetition:
    """Every group of r = 2s + 1 workers computes the sum of the gradients of its r batches.

    Args:
        s: the number of workers of each group that may be Byzantine or crash.
        tolerance: two results of a group agree if their Euclidean distance is at most this fraction of the group's
            median norm; 0: if they have the same bits.
    """

    s: Annotated[int, Field(ge=0)] = 1
    tolerance: Annotated[float, Field(ge=0, lt=1)] = 0.0

    @property
    def r(self) -> int:
        """The number of workers that compute each batch."""
        return 2 * self.s + 1

    @property
    def by_digest(self) -> bool:
        """Whether workers can vote by digests, which needs a `tolerance` of 0; see `vote`."""
        return self.tolerance == 0

    def groups(self, n: int) -> tuple[range, ...]:
        """Return the ranks of each group, which are also the indices of the group's batches.

        Raises:
            Incompatible: if n is not a multiple of r.
        """
        return replica_votes.worker_groups(f"repetition with s = {self.s}", n, self.r)

    def batches(self, n: int, rank: int) -> tuple[int, ...]:
        """Return the batches of the worker's group.

        Raises:
            Incompatible: if n is not a multiple of r.
        """
        return tuple(self.groups(n)[rank // self.r])

    def encode(self, gradients: Sequence[Tensor], n: int, rank: int) -> Tensor:
        """Return the sum of the batches' gradients (d,), added up in their order."""
        return sum_in_order(gradients)

    def vote(self, results: Sequence[Tensor | None]) -> replica_votes.VoteResult:
        """Hold a majority vote in each group on the workers' results or their digests; see `replica_votes.digest`.

        Any worker of a group's majority can send the winning result; if its digest differs, the next one does.

        Raises:
            Incompatible: if the number of workers is not a multiple of r.
            RunError: naming the group, if one has no majority, or if not `by_digest`.
        """
        if not self.by_digest:
            raise RunError("digests can't show whether two results are close", "tolerance = 0")
        return replica_votes.vote_by_bits(results, self.groups(len(results)), self.s + 1)

    def mean(self, winners: Sequence[Tensor]) -> Tensor:
        """Return the mean (d,) of all batches' gradients, from the winning result (d,) of each group, in their order.

        Raises:
            RunError: naming the group, if the winning result of one is not finite.
        """
        for number, each in enumerate(winners):
            if not (isfinite(float(each.sum())) or bool(torch.isfinite(each).all())):
                raise RunError(
                    f"the majority of group {number} sent a gradient that is not finite",
                    "if no worker is Byzantine, training has diverged: use a smaller learning rate",
                )
        return sum_in_order(winners).div_(len(winners) * self.r)

    def decode(self, results: Sequence[Tensor | None], like: Tensor) -> Decoded:
        """Return the mean of all batches' gradients, and the workers whose result differs from their group's majority.

        Raises:
            Incompatible: if the number of workers is not a multiple of r.
            RunError: naming the group, if one has no majority, or its winning result is not finite.
        """
        expected, malformed = replica_votes.filter_malformed(results, like)
        if self.by_digest:
            vote = self.vote(expected)
        else:
            vote = replica_votes.vote_by_distance(expected, self.groups(len(results)), self.s + 1, self.tolerance)
        mean = self.mean(replica_votes.winning_results(vote, expected))
        return Decoded(mean, tuple(sorted({*vote.faulty, *malformed})))


EXAMPLES = (Repetition(), Repetition(0), Repetition(2), Repetition(1, tolerance=1e-4))
