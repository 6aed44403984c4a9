import pytest
import torch
from torch import nn

from quorate.core import limits
from quorate.core.errors import RecipeError
from quorate.training.gradient import TaskError
from quorate.training.model_building import build_model


def model(layers, device="cpu"):
    return nn.ParameterList(torch.empty(25_000_000, device=device) for _ in range(layers))  # never touched


def test_a_model_is_refused_at_the_first_parameter_that_does_not_fit(monkeypatch):
    monkeypatch.setattr(limits, "machine_memory", lambda: 500_000_000)
    assert len(build_model(lambda: model(2))) == 2
    with pytest.raises(RecipeError, match="a model with 75,000,000 parameters or more would take at least 600 MB"):
        build_model(lambda: model(1000))


def test_other_modules_and_those_without_memory_are_not_limited(monkeypatch):
    monkeypatch.setattr(limits, "machine_memory", lambda: 1)
    assert len(model(1)) == len(build_model(lambda: model(1, "meta"))) == 1


@pytest.mark.parametrize("width", [2**29, 2**40])
def test_a_failed_allocation_is_told_without_the_allocators_text(width):
    with pytest.raises(TaskError, match="can't be made: it does not fit into this machine's memory\n"):
        build_model(lambda: nn.Linear(width, width))
