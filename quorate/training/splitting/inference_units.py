"""A trained model as a sequence of units (layers), so that inference can be split across machines.

The units are the same as in a pipeline; see `quorate.training.splitting.divided_training`.
"""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor, nn

from quorate.core.errors import RecipeError, suggestion
from quorate.core.prng import Rand
from quorate.core.settings import BufferSettings, TrainingSettings
from quorate.tasks import Data, Task
from quorate.tasks.partitions.iid import iid
from quorate.training.gradient import apply, describe_exception
from quorate.training.splitting.activations import Activations, activation_tensors
from quorate.training.splitting.divided_training import META, DividedTraining
from quorate.training.trial_pass import isolate

_SERVE_WHOLE = "`quorate serve` without --as serves it as a whole"


def trained_units(task: Task) -> DividedTraining:
    """Split a task's model into units for inference, ignoring its penalties, precision and initial weights."""
    plain = replace(task, weights=None, l2=0.0, unfreeze={}, distance_correlation={})
    plain = replace(plain, training=TrainingSettings(), buffers=BufferSettings())
    return DividedTraining(plain, iid, 1, Rand(0))


class InferenceUnits:
    """The units of a trained model.

    Args:
        model: the trained model, in evaluation mode; the units share its parameters.
        task: the task that the model was trained on.

    Raises:
        RecipeError: if the model can't be split into units.
    """

    def __init__(self, model: nn.Module, task: Task) -> None:
        """Split a trained model into units in evaluation mode, and check them against the model on test samples."""
        x, y = next(iter(task.test.batches(2)))
        if not isinstance(x, Tensor):
            raise RecipeError("this model takes several inputs, so it can't be divided", _SERVE_WHOLE)
        some = Data(x, y)
        self._divided = trained_units(replace(task, train=some, test=some))
        self.names = tuple(self._divided.units)
        self.modules = {name: self._divided.unit(model, name).eval() for name in self.names}  # type: ignore[arg-type]
        """The units by name, in evaluation mode."""
        self._input = x[:1].to(META)
        self._require_equal(model, x)
        self.like(1, 0)  # torch loads what it needs for the device "meta", which takes over a second

    def _require_equal(self, model: nn.Module, example: Tensor) -> None:
        """Raise an error if the units in sequence don't reproduce the model, e.g. if it has a custom `forward`."""
        with isolate(model), torch.no_grad():
            whole = apply(model, example)
        with isolate(model):
            divided = self.compute(example, 0, len(self.names))
        if not isinstance(whole, Tensor) or not isinstance(divided, Tensor) or not torch.equal(whole, divided):
            raise RecipeError(
                f"the layers of `{type(model).__name__}`, one after the other, don't compute what the model does, so it"
                " can't be cut",
                f"derive it from `nn.Module`, not from `nn.Sequential`; or {_SERVE_WHOLE}",
            )

    def index(self, name: str) -> int:
        """Return the position of the named unit.

        Raises:
            RecipeError: if there is none of that name.
        """
        if name not in self.names:
            raise RecipeError(f"the model has no unit `{name}`", suggestion(name, self.names))
        return self.names.index(name)

    def compute(self, activations: Activations, start: int, stop: int) -> Activations:
        """Apply the units `start:stop` to the previous unit's output, or to the model's inputs if `start` is 0.

        Raises:
            RecipeError: if a unit fails.
        """
        with torch.no_grad():
            for name in self.names[start:stop]:
                try:
                    activations = apply(self.modules[name], activations)
                except Exception as error:
                    raise RecipeError(f"unit `{name}` of the model failed: {describe_exception(error)}") from error
        return activations

    def like(self, samples: int, start: int) -> tuple[Tensor, ...]:
        """Return meta tensors with the shapes of a unit's inputs, for a batch of the given size.

        Args:
            start: the unit's index; pass the number of units to get the model's output.
        """
        return activation_tensors(self.list_shapes(samples)[start])

    def list_shapes(self, samples: int) -> list[Activations]:
        """Return the input of each unit and the last one's output, as meta tensors for a batch of the given size."""
        inputs = self._input.expand(samples, *self._input.shape[1:])
        return [inputs, *self._divided.outputs_like(samples)]

    def count_operations(self) -> list[float]:
        """Return the floating-point operations of each unit for one sample."""
        operations = []
        for name, output in zip(self.names, self._divided.outputs_like(1), strict=True):
            entries = sum(each.numel() for each in activation_tensors(output))
            operations.append(2 * self._divided.costs[name] + entries)
        return operations
