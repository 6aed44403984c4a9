"""Gradients that cost next to nothing, for simulations of which only times and bytes count.

Each worker gets the gradient of a few samples at the initial parameters, the same in every step: codecs whose messages
depend on values meet the values of a training.
"""

from __future__ import annotations

from copy import copy

from torch import Tensor

from quorate.training.gradient import Batch, Gradient
from quorate.training.training import Training

_SAMPLES = 4  # of a gradient
_DISTINCT, _KEPT = 8, 1 << 23  # workers whose gradients differ, at most; and entries of all of them


class RepeatedGradient(Gradient):
    """A gradient that is computed once for each of a few workers.

    Args:
        gradient: of the task, which computes them.
        initial: the initial parameters (d,).
    """

    def __init__(self, gradient: Gradient, initial: Tensor) -> None:
        super().__init__(gradient.objective, gradient.layout, gradient.data, gradient.settings)
        self._gradient, self._initial = gradient, initial
        self.loss_weights = gradient.loss_weights
        self._distinct = max(1, min(_DISTINCT, _KEPT // max(1, gradient.layout.numel)))
        self._known: dict[int, tuple[float, Tensor]] = {}

    def __call__(self, parameters: Tensor, batch: Batch) -> tuple[float, Tensor]:
        """Return the loss and gradient of the worker that the batch is for, whatever the parameters."""
        worker = int(batch.stream[1]) % self._distinct
        if worker not in self._known:
            few = batch.indices[:_SAMPLES]
            self._known[worker] = self._gradient(
                self._initial, batch._replace(indices=few, size=len(few), normalizers=None)
            )
        loss, gradient = self._known[worker]
        return loss, gradient.clone()

    def count(self, parameters: Tensor, batch: Batch, *, keep: bool = False) -> list[float]:
        """Return the number of samples for each term, without reading them."""
        return [float(batch.size)] * len(self.loss_weights.terms)

    def adopt(self, parameters: Tensor) -> None:
        """Let the task's gradient adopt parameters: it knows which ones its module has."""
        self._gradient.adopt(parameters)

    def expect(self, batch: Batch) -> None:
        """Do nothing: few batches are read."""


def with_repeated_gradients(training: Training) -> Training:
    """Return a training with such gradients; the given one stays as it is."""
    cheap = copy(training)
    cheap.gradient = RepeatedGradient(training.gradient, training.initial())
    cheap.__dict__.pop("replicated_batches", None)  # they hold the gradient
    return cheap
