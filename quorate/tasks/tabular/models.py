"""The models of the task `table`."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path

import torch
from torch import Tensor, nn

from quorate.core.errors import RecipeError
from quorate.tasks.columns.derived import count_derived
from quorate.tasks.columns.encoding import Feature
from quorate.tasks.data.training_facts import get_training_facts
from quorate.tasks.models import own_model

_USUAL_LR = 1e-3
_TRAVEL = 6.0  # the product of gain, learning rate, rows and the root of the inputs that fits a table in 50 epochs
_MOST_GAIN = 30.0
_ACTIVE_BIAS = 0.1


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
    model: str,
    inputs: int,
    outputs: int,
    hidden: int,
    folder: Path,
    _predictors: Sequence[Feature] = (),
    _gain: float | None = None,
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
    if _gain is not None or any(map(count_derived, _predictors)):
        _initialize_for_derived(first, last, _predictors)
    if _gain is not None:
        _initialize_with_gain(first, last, _gain)
    return nn.Sequential(first, nn.ReLU(), last)


def _choose_gain(rows: int, predictors: Sequence[Feature]) -> float | None:
    """Return the default `init_gain` for a number of training rows; None if none is needed.

    Adam moves a weight by about `lr` in a step. The epochs of a small table have too few steps to reach even the linear
    fit, so each step must change the output more. Plain SGD would diverge with such weights.
    """
    facts = get_training_facts()
    if facts.adaptive_lr is None or not facts.may_inspect_rows:
        return None
    inputs = sum(each.width - count_derived(each) for each in predictors)
    travel = max(facts.adaptive_lr, _USUAL_LR) * rows * math.sqrt(inputs)
    gain = round(min(_MOST_GAIN, _TRAVEL / travel), 1)
    return gain if gain > 1 else None


@torch.no_grad()
def _initialize_with_gain(first: nn.Linear, last: nn.Linear, gain: float) -> None:
    """Start from a constant function with large output weights, by pairs of units that cancel each other.

    Most units start active for all rows, so the model learns the linear function first. Source of the pairs: Chizat,
    Oyallon and Bach, "On lazy training in differentiable programming", NeurIPS 2019.
    """
    pairs = first.out_features // 2
    twins = slice(pairs, 2 * pairs)
    first.weight.div_(gain)
    first.bias.add_(_ACTIVE_BIAS)
    first.weight[twins] = first.weight[:pairs]
    first.bias[twins] = first.bias[:pairs]
    last.weight[:, :pairs] *= gain
    last.weight[:, twins] = -last.weight[:, :pairs]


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
