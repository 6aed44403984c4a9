"""Units of a trained model compute what the model does, wherever it is cut."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.nn import functional

from quorate.core.errors import RecipeError
from quorate.tasks import Data, Task
from quorate.tasks.units import Units
from quorate.training.splitting.activations import activation_tensors
from quorate.training.splitting.inference_units import InferenceUnits


class Residual(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.second, self.last = nn.Linear(6, 8), nn.Linear(8, 8), nn.Linear(8, 3)

    def forward(self, x):
        y = self.first(x).relu()
        return self.last(y + self.second(y))


class Doubled(nn.Sequential):
    def forward(self, x):
        return 2 * super().forward(x)


def divided(model, build):
    data = Data(torch.randn(4, 6), torch.zeros(4, dtype=torch.long))
    return InferenceUnits(model, Task(build, functional.cross_entropy, data, data))


def nested():
    return nn.Sequential(nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8)), nn.ReLU(), nn.Linear(8, 3))


UNITS = Units({"a": lambda: nn.Linear(6, 8), "b": nn.ReLU, "c": lambda: nn.Linear(8, 3)})


@pytest.mark.integration
@pytest.mark.parametrize("build", [nested, Residual, UNITS])
def test_any_cut_gives_the_bits_of_the_whole_model(build):
    model, x = build().eval(), torch.randn(5, 6)
    units = divided(model, build)
    with torch.no_grad():
        whole = model(x)
    for cut in range(len(units.names) + 1):
        between = units.compute(x, 0, cut)
        assert [each.shape for each in activation_tensors(between)] == [each.shape for each in units.like(5, cut)]
        assert torch.equal(units.compute(between, cut, len(units.names)), whole)


def test_a_sequence_that_does_more_than_its_layers_is_refused():
    def build():
        return Doubled(nn.Linear(6, 3))

    with pytest.raises(RecipeError, match="`Doubled`, one after the other, don't compute what the model does"):
        divided(build().eval(), build)


def test_an_unknown_unit_has_a_suggestion():
    with pytest.raises(RecipeError, match="no unit `first_`\nhint: did you mean `first`"):
        divided(Residual().eval(), Residual).index("first_")
