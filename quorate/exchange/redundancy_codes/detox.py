"""DETOX: replicas vote in small groups, and a robust aggregator combines the winning results of the groups.

In groups of r workers, r odd, a majority needs (r + 1) / 2. So s Byzantine workers can control f = s // ((r + 1) / 2)
groups at most, which the aggregator withstands. Fewer replicas are needed than the 2s + 1 of `repetition`, but the
result is no longer that of a run without Byzantine workers. Workers in the minority of a group are identified as faulty
only if Byzantine workers can't be the majority. Honest replicas must compute the same bits, see `repetition`.

Source: Rajput, Wang, Charles and Papailiopoulos, "DETOX: A redundancy-based framework for faster and more robust
gradient aggregation", NeurIPS 2019, algorithm 1; there the groups are shuffled.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from quorate.core import registry
from quorate.core.errors import RunError
from quorate.core.messages import require
from quorate.exchange import replica_votes
from quorate.exchange.aggregators import Aggregator, max_byzantine, runtime_arguments
from quorate.exchange.redundancy_codes import Decoded
from quorate.exchange.redundancy_codes.common.row_sums import sum_in_order


@dataclass(frozen=True)
class Detox:
    """Every group of r workers computes the sum of the gradients of its r batches.

    Args:
        s: the number of workers, of all, that may be Byzantine or crash.
        r: the number of workers that compute each batch; odd.
        aggregator: the name in recipes of an aggregator whose only required setting is `f`, or none.
    """

    s: Annotated[int, Field(ge=0)] = 1
    r: Annotated[int, Field(ge=1)] = 3
    aggregator: str = "geometric_median"

    def __post_init__(self) -> None:
        """Check that the group size is odd, and that the aggregator needs no argument other than `f`."""
        if self.r % 2 == 0:
            raise ValueError(f"a vote in groups of r = {self.r} may be a tie: use an odd r")
        rule = registry.find("aggregator", self.aggregator)
        known = registry.settings(rule)
        needed = {name for name, each in known.items() if each.default is each.empty} - {"f"}
        if needed | (runtime_arguments(rule) - {"tensors"}):
            raise ValueError(f"`{self.aggregator}` needs more arguments than f: use geometric_median or krum")

    @property
    def f(self) -> int:
        """The number of groups that Byzantine workers can control."""
        return self.s // ((self.r + 1) // 2)

    @property
    def by_digest(self) -> bool:
        """Whether workers can vote by digests: always."""
        return True

    def groups(self, n: int) -> tuple[range, ...]:
        """Return the ranks of each group, which are also the indices of the group's batches.

        Raises:
            Incompatible: if n is not a multiple of r, or there are too few groups for the aggregator.
        """
        groups = replica_votes.worker_groups("detox", n, self.r)
        limit = max_byzantine(self._build_aggregator(self.f), len(groups))
        require(
            not self.f or self.f <= limit,
            f"{self.s} Byzantine workers can control {self.f} of {len(groups)} groups, but {self.aggregator} withstands"
            f" {limit}",
            f"s = {(limit + 1) * ((self.r + 1) // 2) - 1}, or a larger r",
        )
        return groups

    def batches(self, n: int, rank: int) -> tuple[int, ...]:
        """Return the batches of the worker's group.

        Raises:
            Incompatible: see `groups`.
        """
        return tuple(self.groups(n)[rank // self.r])

    def encode(self, gradients: Sequence[Tensor], n: int, rank: int) -> Tensor:
        """Return the sum of the batches' gradients (d,), added up in their order."""
        return sum_in_order(gradients)

    def vote(self, results: Sequence[Tensor | None]) -> replica_votes.VoteResult:
        """Hold a vote in each group on the workers' results or their digests; the most common result wins.

        Raises:
            Incompatible: see `groups`.
        """
        vote = replica_votes.vote_by_bits(results, self.groups(len(results)), 0)
        return vote if 2 * self.s < self.r else replica_votes.VoteResult(vote.majorities, ())

    def mean(self, winners: Sequence[Tensor], missing: int = 0) -> Tensor:
        """Aggregate the groups' winning results (d,) robustly, and divide by r to get a mean gradient per batch.

        Args:
            missing: the number of groups without any result; they count among those that Byzantine workers control.

        Raises:
            RunError: if more groups than Byzantine workers can control have no result, or one that is not finite.
        """
        if missing > self.f:
            raise RunError(
                f"{missing} groups sent no result, but {self.s} Byzantine workers can control {self.f} at most"
            )
        return self._build_aggregator(self.f - missing)(torch.stack(list(winners))).div_(self.r)

    def decode(self, results: Sequence[Tensor | None], like: Tensor) -> Decoded:
        """Return the aggregate of the groups' winning results.

        If 2s < r, the workers whose result differs from their group's majority are faulty.

        Raises:
            Incompatible: see `groups`.
            RunError: see `mean`.
        """
        expected, malformed = replica_votes.filter_malformed(results, like)
        vote = self.vote(expected)
        winners = replica_votes.winning_results(vote, expected)
        mean = self.mean(winners, len(vote.majorities) - len(winners))
        return Decoded(mean, tuple(sorted({*vote.faulty, *malformed})))

    def _build_aggregator(self, f: int) -> Aggregator:
        """Return the configured aggregator, with `f` bound if it takes that setting."""
        rule = registry.find("aggregator", self.aggregator)
        return partial(rule, f=f) if "f" in registry.settings(rule) else rule


EXAMPLES = (Detox(), Detox(2, aggregator="median"), Detox(1, 1, "krum"))
