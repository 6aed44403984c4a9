"""Replaces an optimizer's gradients by the noisy mean of all parties' clipped ones.

    term    (the sum of this party's clipped gradients + noise of the deviation s C / sqrt(honest parties)), rounded
    mean    the sum of the terms / the expected number of people in a batch

Here s is the noise multiplier, and C the clipping norm. The key holders open no sum with fewer terms than the noise was
divided for. A term is rounded only after it has its noise, on a grid that is several times finer than that noise. The
rounding is then independent of the gradients, and so neither adds to what a row reveals nor removes noise. No term is
clamped, and none has a unit or a residual, since these would withhold noise.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from math import sqrt
from typing import Literal, NamedTuple, Protocol

import torch
from torch import Tensor
from torch.optim import Optimizer

from quorate.core.digests import digest_of_json
from quorate.loops.parties.party import Party
from quorate.loops.parties.sums import Summed
from quorate.loops.privacy.guarantee import Guarantee
from quorate.loops.privacy.noise import draw_noise
from quorate.loops.step.boost import RateFactors
from quorate.loops.step.gradients_view import GradientsView, Marks
from quorate.loops.step.mean_rates import MeanRates
from quorate.privacy.differential.accounting import Release
from quorate.programs.rounds.messages import Noise

_TAIL = 7.0  # standard deviations, which one entry in 10^11 exceeds
_FINEST = 4.0  # words in a share's deviation; the rounding then depends on the gradient by exp(-2 pi² 16)
_LARGEST_WORDS = {16: (1 << 15) - 1, 32: 1 << 23}  # float32 holds these exactly


class Roll(NamedTuple):
    """The parties of the next sum.

    Args:
        payers: Those that add their gradients and noise.
        terms: The fewest with which it is opened, and `honest` those of them whose noise stays secret.
        further_people: Those of the payers that the plan has not counted.
        model: The digest of the model on which all terms must agree.
    """

    payers: int
    terms: int
    honest: int
    further_people: int
    model: str


class MaskedSums(Protocol):
    """What noisy gradients need of their transport."""

    def find_roll(self, model: str) -> Roll | None:
        """Return the parties for gradients of a model, as `describe_model` has named it; None if there is no sum."""

    def describe_model(self) -> str:
        """Return a digest of all that the server has sent to bring about the present weights."""

    def add_noisy(self, name: str, numbers: Tensor, words: Tensor | None, entries: int, noise: Noise) -> Summed:
        """Add up whole numbers (entries,); None leaves the sum masked."""


class Plan(NamedTuple):
    """What all parties use in each step.

    Args:
        people: Those of all parties.
    """

    settings: Guarantee
    release: Release
    people: int

    @property
    def expected(self) -> float:
        """The people in a batch."""
        return self.people * self.release.drawn / self.release.among


class Grid(NamedTuple):
    """The deviation of a party's noise, the spacing of its words, and their bits."""

    deviation: float
    spacing: float
    bits: Literal[16, 32]


def choose_grid(plan: Plan, terms: int, honest: int) -> Grid:
    """Return the finest grid on which a sum does not overflow, even if all gradients point along one axis."""
    norm = plan.settings.max_grad_norm
    deviation = plan.release.noise_multiplier * norm / sqrt(honest)
    most_people = plan.expected + _TAIL * (sqrt(plan.expected) + 1)
    largest = norm * most_people + _TAIL * deviation * sqrt(terms)
    bits: Literal[16, 32] = 16 if largest / _LARGEST_WORDS[16] <= deviation / _FINEST else 32
    return Grid(deviation, min(largest / _LARGEST_WORDS[bits], deviation / _FINEST), bits)


class Clipped(NamedTuple):
    """The sum (d,) of a party's clipped gradients, and the digest of the model for which they were computed.

    Args:
        scale: The factor of the noisy mean, which must not depend on the training rows.
    """

    total: Tensor
    model: str
    plan: Plan
    scale: float = 1.0


class NoisyGradients:
    """Takes the place of `SharedGradients`.

    Args:
        take: Returns the clipped gradients of the step.
        pay: Records a step in the ledger, given the parties that share its noise; returns False if it does not fit.
    """

    are_alike = False
    has_overflow = False

    def __init__(
        self,
        party: Party,
        optimizer: Optimizer,
        gradients: GradientsView,
        sums: MaskedSums,
        take: Callable[[], Clipped],
        pay: Callable[[int], bool],
    ) -> None:
        self._party = party
        self._rates = MeanRates(party, optimizer)
        self.gradients = gradients
        layout = gradients.flat_layout.parameters
        self._layout = replace(layout, dtype=torch.promote_types(layout.dtype, torch.float32))
        self._sums = sums
        self._take = take
        self._pay = pay
        self.has_update = False
        self.updates = 0

    def restart(self) -> None:
        """Do nothing, since a step depends on no earlier one."""

    @torch.no_grad()
    def exchange(self, step: int, is_scaled: bool, scale: float = 1.0, loss: object = None) -> None:
        """See `SharedGradients`."""
        mean = self._find_mean(self._take(), step)
        self.has_update = mean is not None
        self.updates += self.has_update
        if mean is None:
            mean = torch.zeros(self._layout.numel, device="cpu")
        mean = mean.to(self.gradients.template.device, self._layout.dtype)
        self.gradients.write_aggregate(slice(0, len(mean)), self._layout, mean, Marks.NOWHERE)
        self.gradients.finish_writing()

    def _find_mean(self, clipped: Clipped, step: int) -> Tensor | None:
        roll = self._sums.find_roll(clipped.model)
        if roll is None:
            return None
        plan = clipped.plan._replace(people=clipped.plan.people + roll.further_people)
        grid = choose_grid(plan, roll.payers, roll.honest)
        entries = len(clipped.total)
        words = None
        if self._pay(roll.terms):
            noise = torch.from_numpy(draw_noise(entries, grid.deviation))
            words = clipped.total.add_(noise).div_(grid.spacing).round_()
        # Terms with other noise, or for another model, must not be in one readable sum.
        subject = digest_of_json([step, roll.model, plan.release, plan.people, plan.settings.model_dump()])
        numbers = torch.tensor(self._rates.describe(), dtype=torch.float64, device="cpu")
        demand = Noise(roll.terms, grid.bits, subject.hex())
        summed = self._sums.add_noisy("gradients 0", numbers, words, entries, demand)
        if summed.numbers is None or summed.values is None:
            return None
        self._party.note_sum(summed.parties)
        self._rates.follow(summed.numbers.tolist())
        return summed.values.mul_(clipped.scale * grid.spacing / plan.expected)

    def get_factors(self) -> RateFactors:
        """Return the parties' mean learning rates; a step is worth exactly one of the pooled script."""
        return RateFactors(rates=self._rates.get())
