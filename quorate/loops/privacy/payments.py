"""Chooses the noise of a training together with the other parties, and pays for each step."""

from __future__ import annotations

from math import ceil, sqrt

from quorate.core.errors import QuorateError, RunError
from quorate.loops.parties.party import Party
from quorate.loops.privacy.account import Account, choose_preparation_noise, suggest_batch_size
from quorate.loops.privacy.guarantee import DifferentialPrivacy
from quorate.loops.privacy.noisy_gradients import Plan
from quorate.privacy.differential.accounting import Release

_REPORTS = 10  # of epsilon in a run
_PRECISION = 10_000  # the noise multiplier is rounded up to its inverse


class Payments:
    """What one process of a party spends on its steps."""

    def __init__(self, privacy: DifferentialPrivacy, party: Party, account: Account) -> None:
        self._settings = privacy._settings
        self._party = party
        self.account = account
        self.plan: Plan | None = None
        self._steps = 0
        self._possible = 0
        self._validations = 0
        self._validation = Release(0.0)
        self.paid = 0
        """The steps that this process has recorded in the ledger."""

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
        _, pooled = party.sums.count("people", [people]) or (1, people)
        release = Release(0.0, "poisson", drawn, party.rows)
        self._validations = ceil(epochs) + 1
        self._validation = Release(choose_preparation_noise(settings) * sqrt(self._validations))
        reserve = {self._validation: self._validations}
        release = release._replace(noise_multiplier=self._agree_on_noise(release, steps, reserve))
        self.plan = Plan(settings, release, round(pooled))
        self._steps = steps
        # A server could name any multiplier, and a restart repeats steps, so each party keeps its own limit.
        self._possible = self.account.count_possible(release, steps, reserve)
        party.log(
            f"{steps} steps, each of which draws a {settings.unit} with a probability of"
            f" {release.drawn / release.among:.3g}, and has noise of {release.noise_multiplier:.3g} times the clipping"
            f" norm {settings.max_grad_norm:g}; so far, {self.account.describe()}"
        )
        self._advise(self.plan, epochs)
        return self.plan

    def _agree_on_noise(self, release: Release, steps: int, reserve: dict[Release, int]) -> float:
        """Return the mean of the multipliers that the parties' ledgers need; a party that restarts gets the run's."""
        own = self.account.choose_noise(release, steps, reserve)
        numbers = [0.0, 0.0] if own is None else [1.0, own]
        parties, able, total = self._party.sums.count("noise", numbers) or (1, 1, own or 1.0)
        if round(able) < round(parties):
            if own is None:
                raise self.account.make_refusal("a training")
            raise RunError("another party has spent its `epsilon` in earlier runs", "raise `epsilon` at all parties")
        if not total > 0:
            raise RunError("the server names a noise multiplier that is not positive")
        return ceil(total / parties * _PRECISION) / _PRECISION

    def _advise(self, plan: Plan, epochs: float) -> None:
        settings = self._settings
        release = plan.release
        larger = suggest_batch_size(settings, release.noise_multiplier, release.among, epochs)
        if larger is not None and larger > release.drawn:
            self._party.warn(
                f"a batch size of {release.drawn} is too small for this epsilon: the training gets over twice the noise"
                f" that it would with large batches, and may learn little. Use a batch size of about {larger}, and a"
                " higher learning rate for the fewer steps"
            )
        if settings.delta * plan.people >= 1:
            self._party.warn(
                f"`delta` is {settings.delta:g}, which would allow to reveal some of the {plan.people:,} people"
                f" outright; use at most {0.1 / plan.people:.0e}"
            )

    def pay(self) -> bool:
        """Record a step in the ledger; return False if it does not fit."""
        assert self.plan is not None
        if self.paid >= self._possible:
            self._party.warn(
                f"{self.account.describe()}, so the loop's further steps have no update. The loop is longer than the"
                f" {self._steps} steps that were planned, or steps were repeated after a restart"
            )
            return False
        self.account.charge(self.plan.release)
        self.paid += 1
        if self.paid % ceil(self._steps / _REPORTS) == 0 and self.paid < self._possible:
            self._party.log(self.account.describe(is_quick=True))
        return True

    @property
    def can_pay_validation(self) -> bool:
        """Whether `pay_validation` would return a multiplier."""
        return self._validations > 0

    def pay_validation(self) -> float | None:
        """Record one noisy sum of held-out rows, and return its noise multiplier; None if the reserve is used up."""
        if self.plan is None or not self._validations:
            return None
        self._validations -= 1
        self.account.charge(self._validation)
        return self._validation.noise_multiplier

    def finish(self, updates: int) -> None:
        """Say what the run has spent, given the steps that have had a sum."""
        lost = self.paid - updates
        text = f"{self.account.describe()}, with delta {self._settings.delta:g}, for each {self._settings.unit}"
        self._party.log(f"{text}; {lost} of its {self.paid} steps were paid for, but lost" if lost else text)
