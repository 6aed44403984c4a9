"""A loop with `privacy`: it plans the noise, draws the batches, and pays for each step."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from math import ceil
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from quorate.core.errors import QuorateError, RunError
from quorate.loops.parties.party import Party
from quorate.loops.privacy.account import Account, suggest_batch_size
from quorate.loops.privacy.batches import LOADER, draw_batches, read_batch_size
from quorate.loops.privacy.guarantee import DifferentialPrivacy, list_people
from quorate.loops.privacy.noisy_gradients import Clipped, MaskedSums, NoisyGradients, Plan
from quorate.loops.privacy.row_gradients import RowGradients, require_supported_model
from quorate.loops.step.gradients_view import GradientsView
from quorate.privacy.differential.accounting import Release

_REPORTS = 10  # of epsilon in a run
_PRECISION = 10_000  # the noise multiplier is rounded up to its inverse


def require_possible(model: nn.Module, optimizers: Sequence[Optimizer], processes: int, has_scaler: bool) -> None:
    """Raise a `QuorateError` if a script can't keep the guarantee."""
    if len(optimizers) > 1:
        raise QuorateError("`privacy` clips a row's whole gradient, so it needs one optimizer", "use parameter groups")
    if processes > 1:
        raise QuorateError(
            "with `privacy`, a party is one process, since its processes would share gradients without noise",
            "start the script with `python`, not with torchrun",
        )
    if has_scaler:
        raise QuorateError(
            "a `GradScaler` skips steps by the data, which `privacy` must not reveal", "use bfloat16, which needs none"
        )
    require_supported_model(model)


class PrivateTraining:
    """One party's part, until `stack` is closed.

    Args:
        trained: The optimizer's parameters, in the order of their gradients.
    """

    def __init__(
        self,
        privacy: DifferentialPrivacy,
        party: Party,
        sums: MaskedSums,
        account: Account,
        model: nn.Module,
        trained: Sequence[Tensor],
        stack: ExitStack,
    ) -> None:
        assert party.own is not None
        self._privacy = privacy
        self._settings = privacy._settings
        self._party = party
        self._sums = sums
        self.account = account
        self._steps = 0
        self._people = list_people(privacy, party.own.rows)
        self._rows = RowGradients(model, trained, self._settings.max_grad_norm, stack)
        self.plan: Plan | None = None
        self._shared: NoisyGradients | None = None
        self._model_digest = ""
        self._possible = 0
        self.paid = 0
        """The steps that this process has recorded in the ledger."""

    @property
    def people(self) -> int:
        """Those of this party."""
        return max(self._people) + 1

    def share(self, optimizer: Optimizer, gradients: GradientsView) -> NoisyGradients:
        """Return the exchange of the optimizer's gradients."""
        self._shared = NoisyGradients(self._party, optimizer, gradients, self._sums, self._take, self._pay)
        return self._shared

    def draw(self, loader: Any, items: int, steps: int | None) -> Iterator[Any]:
        """See `Sampler`."""
        batch_size = read_batch_size(loader, len(self._people))
        if self.plan is None:
            self.plan = self._make_plan(batch_size, items, self._count_steps(items, steps))
        release = self.plan.release
        if min(batch_size, release.among) != release.drawn:
            raise QuorateError(
                f"the noise was chosen for a batch size of {release.drawn}, but this loader has {batch_size}",
                "keep one batch size",
            )
        return self._watch_batches(loader, release.drawn / release.among)

    def _watch_batches(self, loader: Any, rate: float) -> Iterator[Any]:
        for draw, batch in draw_batches(loader, self._people, rate):
            if self._rows.has_batch:
                raise QuorateError(
                    "the script has taken a second batch for one step, as with gradient accumulation, or has left one"
                    " out; epsilon holds only for one batch of each step",
                    f"{LOADER}; in place of accumulation, raise the batch size",
                )
            self._rows.begin(draw)
            self._model_digest = self._sums.describe_model()
            yield batch

    def end_pass(self) -> None:
        """Give up a batch with which the script has left its loop."""
        self._rows.end()

    def _count_steps(self, items: int, steps: int | None) -> int:
        if self._privacy._epochs is not None:
            return self._privacy._epochs * items
        if not steps:
            raise QuorateError(
                "the noise depends on the length of the training, but Quorate finds no `for epoch in range(...)`"
                " directly around the loop",
                "give the passes over the loader, as in `quorate.DifferentialPrivacy(..., epochs=10)`",
            )
        return steps

    def _make_plan(self, batch_size: int, items: int, steps: int) -> Plan:
        party = self._party
        settings = self._settings
        if not party.are_equal("batch size", batch_size) or not party.are_equal("private steps", steps):
            raise QuorateError(
                f"this party has a batch size of {batch_size} and {steps} steps, but another party has others",
                "give all parties the batch size and the epochs of one machine with all the data",
            )
        _, people = party.sums.count("people", [self.people]) or (1, self.people)
        release = Release(0.0, "poisson", min(batch_size, party.rows), party.rows)
        release = release._replace(noise_multiplier=self._agree_on_noise(release, steps))
        plan = Plan(settings, release, round(people))
        self._steps = steps
        # A server could name any multiplier, and a restart repeats steps, so each party keeps its own limit.
        self._possible = self.account.count_possible(release, steps)
        party.log(
            f"{steps} steps, each of which draws a {settings.unit} with a probability of"
            f" {release.drawn / release.among:.3g}, and has noise of {release.noise_multiplier:.3g} times the clipping"
            f" norm {settings.max_grad_norm:g}; so far, {self.account.describe()}"
        )
        self._advise(plan, steps / items)
        return plan

    def _agree_on_noise(self, release: Release, steps: int) -> float:
        """Return the mean of the multipliers that the parties' ledgers need; a party that restarts gets the run's."""
        own = self.account.choose_noise(release, steps)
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

    def _take(self) -> Clipped:
        total = self._rows.take()
        if self._rows.has_dropped:
            self._party.warn("the gradient of a row is not finite, and counts as zero; look for NaN in the data")
        if self._rows.has_weights:
            self._party.warn(
                "clipping gives all long gradients the same length, so it largely cancels the weights in the loss; to"
                " favour a rare class, lower its threshold after the training, or raise `max_grad_norm`"
            )
        assert self.plan is not None
        return Clipped(total, self._model_digest, self.plan)

    def _pay(self) -> bool:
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

    def finish(self) -> None:
        """Say what the run has spent."""
        lost = self.paid - (0 if self._shared is None else self._shared.updates)
        text = f"{self.account.describe()}, with delta {self._settings.delta:g}, for each {self._settings.unit}"
        self._party.log(f"{text}; {lost} of its {self.paid} steps were paid for, but lost" if lost else text)
