"""Chooses the noise of a training together with the other parties, and pays for each step."""

from __future__ import annotations

from collections.abc import Sequence
from math import ceil, sqrt
from typing import Protocol

from quorate.core.errors import QuorateError, RecipeError, RunError
from quorate.core.warning_kinds import Expense
from quorate.loops.parties.party import Party
from quorate.loops.privacy.account import Account, Releases, choose_preparation_noise, suggest_batch_size
from quorate.loops.privacy.guarantee import DifferentialPrivacy
from quorate.loops.privacy.noisy_gradients import Plan
from quorate.loops.privacy.party_ledger import Purpose
from quorate.privacy.differential.accounting import Release

NOISES = "largest noises"
"""The name of the count whose maxima are the multipliers of a step and of a validation; the latter is 0 for none."""
_REPORTS = 10  # of epsilon in a run
_RESERVE = 0.1  # of the run's inverse variance, for its validations


class Agreements(Protocol):
    """What payments need of their transport."""

    @property
    def workers(self) -> int:
        """The parties for which the noise of a validation is divided."""

    @property
    def has_begun(self) -> bool:
        """Whether the run had made steps when this process joined it."""

    def count_people(self, people: int) -> int:
        """Return those of all parties with which the run has begun."""

    def find_largest(self, name: str, bids: Sequence[float]) -> Sequence[float] | None:
        """Return the largest of all parties' positive bids, once in a run; None if a party has bid 0."""


def require_small_delta(delta: float, people: int) -> None:
    """Raise a `RecipeError` if publishing the rows of a random person would satisfy the guarantee."""
    if delta * people >= 1:
        raise RecipeError(
            f"`delta` is {delta:g}, which would allow to reveal some of the {people:,} people outright",
            f"give all parties delta={0.1 / people:.0e} or less, far below 1 / the people of all parties, and start the"
            " server with another --out",
        )


class Payments:
    """What one process of a party spends on its steps.

    Args:
        preparations: Those that the script has made with `privacy`.
    """

    def __init__(
        self, privacy: DifferentialPrivacy, party: Party, sums: Agreements, account: Account, preparations: int
    ) -> None:
        self._settings = privacy._settings
        self._party = party
        self._sums = sums
        self.account = account
        self._preparations = preparations
        self.plan: Plan | None = None
        self._steps = 0
        self._possible = 0
        self._validations = 0  # that are left
        self._validation = Release(0.0)
        self.paid = 0
        """The steps that this process has recorded in the ledger."""

    @property
    def can_pay(self) -> bool:
        """Whether another step fits into the budget."""
        return self.paid < self._possible

    @property
    def can_pay_validation(self) -> bool:
        """Whether the reserve allows another validation."""
        return self._validations > 0

    def make_plan(self, drawn: float, steps: int, epochs: float, people: int) -> Plan:
        """Agree on the noise. That precedes the first step's sum.

        Args:
            drawn: The expected rows of all parties in a step.
            people: Those of this party.
        """
        party = self._party
        settings = self._settings
        if not party.are_equal("batch size", round(drawn)) or not party.are_equal("private steps", steps):
            raise QuorateError(
                f"this party has a batch size of {round(drawn)} and {steps} steps, but another party has others",
                "give all parties the batch size and the epochs of one machine with all the data",
            )
        pooled = self._sums.count_people(people)
        if not self._sums.has_begun:  # a training of 0.9 may go on
            require_small_delta(settings.delta, pooled)
        release = Release(0.0, "poisson", drawn, party.rows)
        validations = ceil(epochs) + 1
        noise, validation_noise = self._agree_on_noise(release, steps, validations)
        self.plan = Plan(settings, release._replace(noise_multiplier=noise), pooled)
        self._steps = steps
        self._validation = Release(validation_noise)
        self._limit_payments(self.plan.release, validations if validation_noise else 0)
        party.log(
            f"{steps} steps, each of which draws a {settings.unit} with a probability of"
            f" {release.drawn / release.among:.3g}, and has noise of {noise:.3g} times the clipping"
            f" norm {settings.max_grad_norm:g}; so far, {self.account.describe()}"
        )
        self._advise(self.plan, epochs)
        return self.plan

    def _agree_on_noise(self, release: Release, steps: int, validations: int) -> Sequence[float]:
        """Return the largest multipliers that any ledger needs; a party that restarts gets the run's."""
        own = self._choose_noises(release, steps, validations)
        agreed = self._sums.find_largest(NOISES, own or (0.0, 0.0))
        if agreed is None and own is None:
            raise self.account.make_refusal("a training")
        if agreed is None:
            raise RunError(
                "another party has spent its `epsilon` in earlier runs, so this training has not begun",
                "raise `epsilon` at all parties, or train without that party",
            )
        if not agreed[0] > 0 or agreed[1] < 0:
            raise RunError("the server names a noise multiplier that is not positive")
        return agreed

    def _choose_noises(self, release: Release, steps: int, validations: int) -> tuple[float, float] | None:
        """Return the multipliers of a step and of a validation that this party's ledger needs."""
        prepared: Releases = {Release(choose_preparation_noise(self._settings)): self._preparations}
        whole = self.account.choose_noise(Release(0.0), 1, {}, prepared)
        if whole is None:
            return None
        validation_noise = float(f"{whole * sqrt(validations / _RESERVE):.4g}")
        noise = self.account.choose_noise(release, steps, {Release(validation_noise): validations}, prepared)
        return None if noise is None else (noise, validation_noise)

    def _limit_payments(self, release: Release, validations: int) -> None:
        """Find what is left of the plan. A server could name any multipliers, so each party keeps its own limit."""
        account = self.account
        steps_before = self._count_earlier("step")
        left = validations - self._count_earlier("validation")
        self._validations = account.count_possible(self._validation, left) if left > 0 else 0
        reserve = {self._validation: self._validations}
        if steps_before < self._steps:
            self._possible = account.count_possible(release, self._steps - steps_before, reserve)
        if not self._possible and not steps_before:
            raise account.make_refusal("this training")

    def _count_earlier(self, purpose: Purpose) -> int:
        """Return the charges of this training that earlier processes have made."""
        ledger = self.account.ledger
        return ledger.select(purpose, lambda source: source.training == ledger.source.training).total()

    def _advise(self, plan: Plan, epochs: float) -> None:
        settings = self._settings
        release = plan.release
        larger = suggest_batch_size(settings, release.noise_multiplier, release.among, epochs)
        if larger is not None and larger > release.drawn:
            self._party.warn(
                Expense(
                    f"a batch size of {release.drawn:.0f} is too small for this epsilon: the training gets over"
                    " twice the noise that it would with large batches, and may learn little. Use a batch size"
                    f" of about {larger}, and a higher learning rate for the fewer steps"
                )
            )

    def pay(self, parties: int) -> bool:
        """Record a step whose noise some parties share; return False if it does not fit."""
        assert self.plan is not None
        if not self.can_pay:
            self._party.warn(
                Expense(f"{self.account.describe()}, so the loop's further steps lack its rows. {self._explain()}")
            )
            return False
        self.account.charge(self.plan.release, parties, "step")
        self.paid += 1
        if self.paid % ceil(self._steps / _REPORTS) == 0 and self.can_pay:
            self._party.log(self.account.describe())
        return True

    def warn_of_end(self) -> None:
        """Say that too few parties can pay for another step."""
        who = "other parties have spent their `epsilon`" if self.can_pay else self.account.describe()
        self._party.warn(
            Expense(f"{who}, so the loop's further steps have no update, and cost nothing. {self._explain()}")
        )

    def _explain(self) -> str:
        return (
            f"The loop is longer than the {self._steps} steps that were planned, a failure has cost a step, or a party"
            " has joined with a smaller budget"
        )

    def pay_validation(self) -> float | None:
        """Record one noisy sum of held-out rows, and return its noise multiplier; None if the reserve is used up."""
        if not self.can_pay_validation:
            return None
        self._validations -= 1
        self.account.charge(self._validation, self._sums.workers, "validation")
        return self._validation.noise_multiplier

    def finish(self, updates: int) -> None:
        """Say what the run has spent, given the steps that have had a sum."""
        lost = self.paid - updates
        text = f"{self.account.describe()}, with delta {self._settings.delta:g}, for each {self._settings.unit}"
        self._party.log(f"{text}; {lost} of its {self.paid} steps were paid for, but lost" if lost else text)
