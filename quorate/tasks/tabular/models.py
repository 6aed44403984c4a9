"""The models of the task `table`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import torch
from torch import Tensor, nn

from quorate.core.errors import RecipeError
from quorate.tasks.columns._derived import count_derived
from quorate.tasks.columns.encoding import Feature
from quorate.tasks.models import own_model


class Scaled(nn.Module):
    """The last layer of a regression model, (n, 1) -> (n,): maps standardized outputs to the target's unit."""

    def __init__(self, center: float, scale: float) -> None:
        """Store the center and scale that map standardized outputs back to the target's unit."""
        super().__init__()
        self.center, self.scale = center, scale

    def forward(self, x: Tensor) -> Tensor:
        """Return the predictions in the target's unit."""
        return self.center + self.scale * x.squeeze(-1)


def build_model(
    model: str, inputs: int, outputs: int, hidden: int, folder: Path, _predictors: Sequence[Feature] = ()
) -> nn.Module:
    """Return a new model, (n, inputs) -> (n, outputs).

    Raises:
        RecipeError: If there is no such model.
    """
    if ":" in model:
        return own_model(model, folder, inputs, outputs)
    if model == "linear":
        return nn.Sequential(nn.Linear(inputs, outputs))
    if model != "mlp":
        raise RecipeError(f"unknown model `{model}`", 'model = "mlp", "linear", or "net.py:Net"')
    first = nn.Linear(inputs, hidden)
    last = nn.Linear(hidden, outputs)
    if any(map(count_derived, _predictors)):
        _initialize_for_derived(first, last, _predictors)
    return nn.Sequential(first, nn.ReLU(), last)


@torch.no_grad()
def _initialize_for_derived(first: nn.Linear, last: nn.Linear, predictors: Sequence[Feature]) -> None:
    """Start near a constant function, since a short training would not unlearn random effects of so many inputs.

    Derived inputs start without an effect, so a weekday or a time that no training row has never gets one.
    """
    first.weight.mul_(0.2)
    last.weight.mul_(2.0)
    end = 0
    for feature in predictors:
        end += feature.width
        first.weight[:, end - count_derived(feature) : end] = 0
