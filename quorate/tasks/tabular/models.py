"""The models of the task `table`."""

from __future__ import annotations

from pathlib import Path

from torch import Tensor, nn

from quorate.core.errors import RecipeError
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


def build_model(model: str, inputs: int, outputs: int, hidden: int, folder: Path) -> nn.Module:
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
    return nn.Sequential(nn.Linear(inputs, hidden), nn.ReLU(), nn.Linear(hidden, outputs))
