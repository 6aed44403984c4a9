"""A loop with `privacy`: it draws the batches, and gives each step the sum of their clipped gradients."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from math import ceil
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from quorate.core.errors import QuorateError
from quorate.core.warning_kinds import DataLimit
from quorate.loops.parties.party import Party
from quorate.loops.privacy.batches import Batch, Sampler, read_batch_size
from quorate.loops.privacy.gradients.clipped_sum import ClippedSum
from quorate.loops.privacy.guarantee import DifferentialPrivacy, list_people
from quorate.loops.privacy.noisy_gradients import Clipped, MaskedSums, NoisyGradients
from quorate.loops.privacy.payments import Payments
from quorate.loops.step.gradients_view import GradientsView


def require_possible(optimizers: Sequence[Optimizer], processes: int, has_scaler: bool) -> None:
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


class _Length(NamedTuple):
    """The rows of all parties in a batch, the batches of an epoch, and the run's steps or else its epochs."""

    batch_size: int
    items: int
    steps: int | None
    epochs: int | None


class PrivateTraining:
    """One party's part, until `stack` is closed.

    A step may have several batches. Each is drawn by itself, and a person who is in several counts once.

    Args:
        trained: The optimizer's parameters, in the order of their gradients.
    """

    def __init__(
        self,
        privacy: DifferentialPrivacy,
        party: Party,
        sums: MaskedSums,
        payments: Payments,
        trained: Sequence[Tensor],
        stack: ExitStack,
    ) -> None:
        assert party.own is not None
        self._privacy = privacy
        self._settings = privacy._settings
        self._party = party
        self._sums = sums
        self.payments = payments
        self._people = list_people(privacy, party.own.rows)
        self._sum = ClippedSum(trained, self._settings.max_grad_norm, privacy._changing_loss, stack)
        self._sum.on_batch = self._note_batch
        self._sampler = Sampler(self._people, self._sum)
        self._shared: NoisyGradients | None = None
        self._length: _Length | None = None
        self._models: list[str] = []  # the digest for each batch of the step
        self._is_last = False  # of its pass: the next batch
        self._last_of_pass = 0  # the number of that batch
        self._ends_pass = False  # the present step

    def prepare_step(self) -> None:
        """Agree on the noise when the first step's batches are known; that must precede the step's roll."""
        if self.payments.plan is not None or self._length is None or not self._models:
            return
        batch_size, items, steps, epochs = self._length
        batches = self._sum.most_batches = len(self._models)
        steps = steps or (epochs or 1) * ceil(items / batches)
        rows = self._party.rows
        drawn = batch_size if batches == 1 else rows * (1 - (1 - batch_size / rows) ** batches)
        with self._sum.pause():
            if not self._party.are_equal("class weights", round(1000 * self._sum.scale)):
                raise QuorateError(
                    "the parties' losses have different class weights",
                    "compute them from the `class_counts` of `quorate.prepare_columns`, which all parties share",
                )
            self.payments.make_plan(drawn, steps, steps / ceil(items / batches), self.people)

    @property
    def people(self) -> int:
        """Those of this party."""
        return max(self._people) + 1

    def share(self, optimizer: Optimizer, gradients: GradientsView) -> NoisyGradients:
        """Return the exchange of the optimizer's gradients."""
        self._shared = NoisyGradients(self._party, optimizer, gradients, self._sums, self._take, self.payments.pay)
        return self._shared

    def draw(self, loader: Any, items: int, steps: int | None, epochs: int | None) -> Iterator[Any]:
        """See `Sampler`."""
        batch_size = min(read_batch_size(loader, len(self._people)), self._party.rows)
        if self._privacy._epochs is not None:
            steps, epochs = None, self._privacy._epochs
        if self._length is None and not (steps or epochs):
            raise QuorateError(
                "the noise depends on the length of the training, but Quorate finds no `for epoch in range(...)`"
                " directly around the loop",
                "give the passes over the loader, as in `quorate.DifferentialPrivacy(..., epochs=10)`",
            )
        self._length = self._length or _Length(batch_size, items, steps, epochs)
        if batch_size != self._length.batch_size:
            raise QuorateError(
                f"the noise was chosen for a batch size of {self._length.batch_size}, but this loader has {batch_size}",
                "keep one batch size",
            )
        return self._watch_batches(self._sampler.draw(loader, batch_size / self._party.rows))

    def _watch_batches(self, batches: Iterator[Batch]) -> Iterator[Any]:
        while True:
            with self._sum.pause():
                batch = next(batches)
            number = self._sum.begin(batch)
            if self._is_last:
                self._last_of_pass = number
            yield batch.shown

    def note_place(self, is_last: bool) -> None:
        """See `Sampler`."""
        self._is_last = is_last

    def end_pass(self) -> None:
        """Give up the batches with which the script has left its loop."""
        self._sum.clear()
        self._models = []

    def _note_batch(self, number: int) -> None:
        self._models.append(self._sums.describe_model())
        self._ends_pass |= number == self._last_of_pass

    def _take(self) -> Clipped:
        total = self._sum.take()
        models, self._models = self._models, []
        ends_pass, self._ends_pass = self._ends_pass, False
        if len(models) != self._sum.most_batches and not ends_pass:
            raise QuorateError(
                f"this step has {len(models)} batches, but the noise was chosen for the {self._sum.most_batches} of the"
                " first step. Their number must not depend on the rows",
                "step after equally many batches, as by `if (index + 1) % accumulation == 0`",
            )
        if self._sum.has_dropped:  # an error would show the others that this row was drawn
            self._party.warn(
                DataLimit("the gradient of a row is not finite, and counts as zero; look for NaN in the data")
            )
        assert self.payments.plan is not None
        return Clipped(total, " ".join(dict.fromkeys(models)), self.payments.plan, self._sum.scale)

    def finish(self) -> None:
        """Say what the run has spent."""
        self.payments.finish(0 if self._shared is None else self._shared.updates)
