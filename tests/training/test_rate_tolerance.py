from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch

from quorate.training.optimizer import Optimizer
from quorate.training.rate_tolerance import find_memory


@pytest.mark.parametrize("kind", [torch.optim.Adam, torch.optim.AdamW, torch.optim.NAdam, torch.optim.RAdam])
def test_adam_has_the_longest_momentum_of_all_groups_and_the_squares_of_the_first(kind):
    groups = [{"params": [torch.zeros(1)], "betas": each} for each in ((0.5, 0.97), (0.8, 0.99), (0.6, 0.98))]
    assert find_memory(kind(groups)) == (0.8, 0.97)


def test_optimizers_without_momentum_remember_no_direction():
    for kind in (torch.optim.SGD, torch.optim.Adagrad, torch.optim.Adadelta, torch.optim.ASGD):
        assert find_memory(kind([torch.zeros(1)])) == (0, None)


@pytest.mark.parametrize(
    ("group", "momentum"),
    [
        ({"momentum": 0.7, "betas": None}, 0.7),
        ({"momentum": 0.7, "betas": (0.8, 0.9)}, 0.9),
        ({"momentum": 5}, 1),
        ({"momentum": torch.tensor(0.5)}, 1),
        ({}, 1),
    ],
)
def test_an_unknown_optimizer_is_assumed_to_have_the_longest_possible_memory(group, momentum):
    assert find_memory(SimpleNamespace(param_groups=[group])) == (momentum, None)


def test_a_recipes_optimizer_has_the_memory_of_its_settings():
    assert Optimizer("adam", {"lr": 0.1, "betas": (0.7, 0.8)})._memory == (0.7, 0.8)
