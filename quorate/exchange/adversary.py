"""The interface of a simulated attack's Byzantine workers, for exchanges and programs; see `quorate.attacks`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from torch import Tensor

from quorate.core.prng import Rand, StepContext
from quorate.exchange.aggregators import Aggregator


class Adversary(Protocol):
    """An attack, and the workers that carry it out."""

    @property
    def attack(self) -> Any:
        """A `quorate.attacks.Attack`."""

    @property
    def rand(self) -> Rand:
        """The run's random stream."""

    @property
    def f(self) -> int:
        """The number of Byzantine workers."""

    @property
    def start(self) -> int:
        """The first step of the attack, from 0."""

    @property
    def poisons(self) -> bool:
        """Whether the attack replaces training data."""

    def with_trainers(self, trainers: int) -> Adversary:
        """Return the adversary for a run in which `trainers` ranks train."""

    def poison(self, training: Any) -> None:
        """Give the Byzantine workers the attack's poisoned data, if the attack replaces any."""

    @property
    def deviates(self) -> bool:
        """Whether the attack is one in which a federation's clients deviate from the algorithm."""

    @property
    def resample_each_step(self) -> bool:
        """Whether the Byzantine workers are drawn anew in every step."""

    @property
    def knowledge(self) -> str:
        """The updates that the attackers know: "own" for only their own, "all" for all honest updates."""

    @property
    def forges(self) -> bool:
        """Whether the attack forges updates."""

    def byzantine(self, step: int, size: int) -> tuple[int, ...]:
        """Return the ranks of the Byzantine workers in a step, in a run of `size` workers."""

    def injects_at_aggregation(self, coded: bool) -> bool:
        """Return whether forged updates are injected at aggregation, after decoding, instead of being sent.

        Args:
            coded: whether updates are encoded by codecs.
        """

    def forge_update(self, update: Tensor, at: StepContext, aggregator: Aggregator) -> Tensor:
        """Return the update (d,) that a worker sends: a forged one if it is Byzantine in this step."""

    def inject(
        self,
        updates: Sequence[Tensor],
        ranks: Sequence[int],
        at: StepContext,
        aggregator: Aggregator,
        last: Tensor | None = None,
        peer: int | None = None,
    ) -> tuple[list[Tensor], list[int]]:
        """Replace the attackers' updates by forged ones.

        Args:
            updates: the workers' updates, (d,) each.
            ranks: the workers that the updates are from.
            last: the previous round's aggregate, (d,).
            peer: the worker that aggregates, in peer-to-peer training.

        Returns:
            The updates, and the positions of those that were actually sent.
        """
