"""Nearly free gradients, for simulations in which only times and bytes matter.

Each worker gets the gradient of a few samples at the initial parameters, the same in every step. So codecs whose
messages depend on the values still see realistic ones.
"""

from __future__ import annotations

from copy import copy

from torch import Tensor

from quorate.training.gradient import Batch, Gradient
from quorate.training.training import Training

_SAMPLES = 4  # of each micro-batch of a gradient
_DISTINCT, _KEPT = 8, 1 << 23  # workers whose gradients differ, at most; and entries of all of them


class RepeatedGradient(Gradient):
    """A `Gradient` that is computed once for each of a few workers, and then returned from a cache.

    Args:
        gradient: the task's real gradient function, which fills the cache.
        initial: the initial parameters (d,).
    """

    def __init__(self, gradient: Gradient, initial: Tensor) -> None:
        """Wrap a `Gradient` with an empty cache of results, whose capacity depends on the model's size."""
        super().__init__(gradient.objective, gradient.layout, gradient.data, gradient.settings)
        self._gradient, self._initial = gradient, initial
        self.loss_weights = gradient.loss_weights
        self._distinct = max(1, min(_DISTINCT, _KEPT // max(1, gradient.layout.numel)))
        self._known: dict[int, tuple[float, Tensor]] = {}

    def __call__(self, parameters: Tensor, batch: Batch) -> tuple[float, Tensor]:
        """Return the cached loss and gradient of the batch's worker, ignoring the parameters."""
        worker = int(batch.stream[1]) % self._distinct
        if worker not in self._known:
            few = batch.indices[: _SAMPLES * max(self.settings.accumulate, batch.parts)]
            small = batch._replace(indices=few, size=len(few), normalizers=None)
            with self._gradient.isolate(self._initial):
                self._known[worker] = self._gradient(self._initial, small)
        loss, gradient = self._known[worker]
        return loss, gradient.clone()

    def count(self, parameters: Tensor, batch: Batch, *, keep: bool = False) -> list[float]:
        """Return the batch size as the normaliser of each loss term, without reading the samples."""
        return [float(batch.size)] * len(self.loss_weights.terms)

    def adopt(self, parameters: Tensor) -> None:
        """Delegate to the real gradient function, which tracks the parameters that its module uses."""
        self._gradient.adopt(parameters)

    def expect(self, batch: Batch) -> None:
        """Skip prefetching, since only a few batches are ever read."""


def with_repeated_gradients(training: Training) -> Training:
    """Return a copy of a `Training` that uses cheap cached gradients (`RepeatedGradient`)."""
    cheap = copy(training)
    cheap.gradient = RepeatedGradient(training.gradient, training.initial())
    cheap.__dict__.pop("replicated_batches", None)  # they hold the gradient
    return cheap
