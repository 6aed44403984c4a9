"""Aggregation of decoded updates: pre-aggregators, then an aggregator, and outlier scores of the workers.

In a run under attack, this is where the updates of omniscient Byzantine workers are forged.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.messages import Visibility, require
from quorate.core.prng import StepContext
from quorate.exchange.adversary import Adversary
from quorate.exchange.aggregators import (
    Aggregator,
    aggregator_name,
    configured_f,
    max_byzantine,
    peer_settings,
    runtime_arguments,
    trusted_argument,
    trusted_rank,
    trusting,
)
from quorate.exchange.outlier_scores import OutlierScores, scores
from quorate.exchange.pre_aggregators import PreAggregator, rows_after


@dataclass(frozen=True)
class PreAggregatedRule:
    """An aggregator after one or several pre-aggregators; it is used like any other aggregator.

    Args:
        before: the pre-aggregators, in their order.

    Raises:
        Incompatible: if the aggregator trusts one worker's update, but a pre-aggregator mixes the updates.
    """

    before: tuple[PreAggregator, ...]
    aggregator: Aggregator
    opens: Visibility = Visibility.INDIVIDUAL

    def __post_init__(self) -> None:
        """Reject a pre-aggregator that mixes updates if the aggregator trusts one worker's own update."""
        if trusted_argument(self.aggregator) is None:
            return
        for each in self.before:
            name = aggregator_name(each)
            keeps_rows = rows_after(each, 1) is None
            require(
                keeps_rows,
                f"{aggregator_name(self.aggregator)} trusts one worker's own update, which {name} mixes with those of"
                " others",
                f'name = "multi_krum" in [aggregator], which trusts nobody, or leave out `{name}`',
            )

    @property
    def __name__(self) -> str:
        """The names of the aggregator and the pre-aggregators, last applied first, joined by "after"."""
        return " after ".join(aggregator_name(each) for each in (self.aggregator, *reversed(self.before)))

    @property
    def f(self) -> int:
        """The number of Byzantine updates that the aggregator is configured for."""
        return configured_f(self.aggregator)

    @property
    def given(self) -> frozenset[str]:
        """The keyword arguments that are filled in at every step."""
        return frozenset().union(*(runtime_arguments(each) for each in (*self.before, self.aggregator)))

    def max_f(self, n: int) -> int:
        """Return how many of n updates may be Byzantine; each can corrupt one row of the aggregator's input."""
        for each in self.before:
            rows = rows_after(each, n)
            if rows is not None:
                n = rows
        return max_byzantine(self.aggregator, n)

    @property
    def trusts(self) -> str | None:
        """The name of the aggregator's keyword argument that holds the index of the trusted update."""
        return trusted_argument(self.aggregator)

    @property
    def as_peer(self) -> dict[str, Any]:
        """The aggregator's settings that apply if each worker trusts its own row."""
        return peer_settings(self.aggregator)

    def __call__(self, updates: Tensor, weights: Tensor | None = None, **given: Any) -> Tensor:
        """Aggregate updates (n, d) into (d,); see `quorate.exchange.aggregators.Aggregator`."""
        for each in self.before:
            updates = each(updates, **_select_runtime_arguments(each, given))
        if weights is not None and len(weights) != len(updates):
            weights = None  # the rows no longer belong to single workers
        trusted = {name: given[name] for name in (self.trusts, *self.as_peer) if name in given}
        return self.aggregator(updates, weights, **_select_runtime_arguments(self.aggregator, given), **trusted)


def _select_runtime_arguments(rule: Any, given: dict[str, Any]) -> dict[str, Any]:
    """Select from `given` the per-round keyword arguments that a rule has declared."""
    return {name: given[name] for name in runtime_arguments(rule)}


def combine(
    aggregator: Aggregator,
    updates: Sequence[Tensor],
    weights: Sequence[float] | None,
    at: StepContext,
    ranks: Sequence[int],
    *,
    last: Tensor | None = None,
    peer: int | None = None,
    adversary: Adversary | None = None,
    on_scores: Callable[[OutlierScores], None] | None = None,
    tensors: Sequence[slice] | None = None,
) -> Tensor:
    """Aggregate some workers' updates (d,) into one (d,), after injecting an adversary's forged updates, if any.

    Args:
        ranks: the workers that the updates are from.
        last: the previous aggregate (d,); in peer-to-peer training, the aggregating worker's own parameters; None if
            there is none.
        peer: the rank of the aggregating worker, in peer-to-peer training.
        adversary: the attack that forges the updates of some workers.
        on_scores: a callback that receives the workers' outlier scores.
        tensors: the entries of each of the model's parameter tensors; None if they are not known.

    Raises:
        RunError: if the aggregator trusts a worker whose update is not among them.
    """
    if "tensors" in runtime_arguments(aggregator):
        rule: Callable[..., Tensor] = aggregator
        aggregator = partial(rule, tensors=tensors)  # bound here, since attackers try their forgeries on the rule
    if adversary is not None:
        attacked = _locate_trusted_update(aggregator, ranks, at, peer)
        updates, present = _inject_forgeries(adversary, attacked, updates, at, ranks, last, peer)
        ranks = [ranks[place] for place in present]
        if weights is not None:
            weights = [weights[place] for place in present]
    aggregator = _locate_trusted_update(aggregator, ranks, at, peer)
    stacked = torch.stack(list(updates))
    by_row = None
    if weights is not None:
        by_row = torch.tensor(weights, dtype=torch.float64, device="cpu")
    rand = at.shared
    if peer is not None:
        rand = at.own
    known = {"last": last, "rand": rand.fold("aggregation"), "tensors": tensors}
    combined = aggregator(stacked, by_row, **_select_runtime_arguments(aggregator, known))
    if on_scores is not None:
        on_scores(OutlierScores(at, tuple(ranks), lambda: scores(stacked, combined), peer_to_peer=peer is not None))
    return combined


def _locate_trusted_update(
    aggregator: Aggregator, ranks: Sequence[int], at: StepContext, peer: int | None
) -> Aggregator:
    """Return the aggregator with the row of the trusted worker's update; unchanged if it trusts nobody."""
    name = trusted_argument(aggregator)
    if name is None:
        return aggregator
    trusted = trusted_rank(aggregator) if peer is None else peer
    rows = [row for row, rank in enumerate(ranks) if rank == trusted]
    if not rows:
        raise RunError(
            f"step {at.step + 1} has no update of worker {trusted}, which `{aggregator_name(aggregator)}` trusts",
            'resume the run with that worker, or start one with name = "caf" in [aggregator], which trusts nobody',
        )
    row = rows[-1]  # a late update of the same worker comes first
    rule: Callable[..., Tensor] = aggregator
    located: Aggregator = partial(rule, **{name: row}) if peer is None else trusting(aggregator, row)
    return located


def _inject_forgeries(
    adversary: Adversary,
    aggregator: Aggregator,
    updates: Sequence[Tensor],
    at: StepContext,
    ranks: Sequence[int],
    last: Tensor | None,
    peer: int | None,
) -> tuple[list[Tensor], list[int]]:
    """Return the updates with forged ones among them, and the positions of those that were sent; see `combine`."""
    if peer is None or last is None:
        return adversary.inject(updates, ranks, at, aggregator, last, peer)
    # Peers send parameters. What is forged is their difference from those of the aggregating worker.
    differences = [each - last for each in updates]
    forged, present = adversary.inject(differences, ranks, at, aggregator, None, peer)
    return [each + last for each in forged], present
