"""A loop with `privacy`: it draws the batches, and gives each step the sum of their clipped gradients."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from quorate.core.errors import QuorateError
from quorate.loops.parties.party import Party
from quorate.loops.privacy.batches import LOADER, draw_batches, read_batch_size
from quorate.loops.privacy.guarantee import DifferentialPrivacy, list_people
from quorate.loops.privacy.noisy_gradients import Clipped, MaskedSums, NoisyGradients
from quorate.loops.privacy.payments import Payments
from quorate.loops.privacy.row_gradients import RowGradients, require_supported_model
from quorate.loops.step.gradients_view import GradientsView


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
        payments: Payments,
        model: nn.Module,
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
        self._rows = RowGradients(model, trained, self._settings.max_grad_norm, stack)
        self._shared: NoisyGradients | None = None
        self._model_digest = ""
        self._length: tuple[int, int, float] | None = None

    def prepare_step(self) -> None:
        """Do what must precede a step's roll."""
        if self.payments.plan is None and self._length is not None:
            self.payments.make_plan(*self._length, self.people)

    @property
    def people(self) -> int:
        """Those of this party."""
        return max(self._people) + 1

    def share(self, optimizer: Optimizer, gradients: GradientsView) -> NoisyGradients:
        """Return the exchange of the optimizer's gradients."""
        self._shared = NoisyGradients(self._party, optimizer, gradients, self._sums, self._take, self.payments.pay)
        return self._shared

    def draw(self, loader: Any, items: int, steps: int | None) -> Iterator[Any]:
        """See `Sampler`."""
        batch_size = read_batch_size(loader, len(self._people))
        drawn = min(batch_size, self._party.rows)
        if self._length is None:
            steps = self._count_steps(items, steps)
            self._length = (drawn, steps, steps / items)
        if drawn != self._length[0]:
            raise QuorateError(
                f"the noise was chosen for a batch size of {self._length[0]}, but this loader has {batch_size}",
                "keep one batch size",
            )
        return self._watch_batches(loader, drawn / self._party.rows)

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

    def _take(self) -> Clipped:
        total = self._rows.take()
        if self._rows.has_dropped:
            self._party.warn("the gradient of a row is not finite, and counts as zero; look for NaN in the data")
        if self._rows.has_weights:
            self._party.warn(
                "clipping gives all long gradients the same length, so it largely cancels the weights in the loss; to"
                " favour a rare class, lower its threshold after the training, or raise `max_grad_norm`"
            )
        assert self.payments.plan is not None
        return Clipped(total, self._model_digest, self.payments.plan)

    def finish(self) -> None:
        """Say what the run has spent."""
        self.payments.finish(0 if self._shared is None else self._shared.updates)
