"""One seed gives one result, also if a model draws from NumPy's or Python's generator."""

from __future__ import annotations

import random
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

from quorate.core.global_generators import seed_all_temporarily
from quorate.core.model_draws import PassSeeding
from quorate.core.prng import Rand
from quorate.tasks.partitions.iid import iid
from quorate.tasks.units import Units
from quorate.training.training import Training
from tests.programs.pipelines import deep, same, staged, whole

DRAWS = {"numpy": lambda: np.random.rand(), "python": lambda: random.random()}


@pytest.mark.parametrize("name", DRAWS)
def test_each_pass_draws_the_numbers_of_its_seed_and_leaves_the_generators_as_they_were(name):
    expected = {"numpy": np.random.RandomState(7).rand(), "python": random.Random(7).random()}
    seeding = PassSeeding()
    with seed_all_temporarily(7):
        with seeding.seed("plain", 1, "cpu") as has_drawn:
            assert not has_drawn()
        for _ in range(2):
            with seeding.seed("drawing", 7, "cpu") as has_drawn:
                assert DRAWS[name]() == expected[name]
                assert has_drawn()
        assert DRAWS[name]() == expected[name]


def make_task(draw, as_units):
    class Layer(nn.Linear):
        def __init__(self):
            super().__init__(6, 6)
            nn.init.constant_(self.bias, draw())

        def forward(self, x):
            return super().forward(x) * draw()

    builders = {"0": Layer, "1": Layer, "2": lambda: nn.Linear(6, 3)}
    if as_units:
        return replace(deep(), model=Units(builders))
    return replace(deep(), model=lambda: nn.Sequential(*(build() for build in builders.values())))


@pytest.mark.parametrize("as_units", [False, True])
@pytest.mark.parametrize("train", [whole, lambda task: staged(task, 2)], ids=["whole", "pipeline"])
@pytest.mark.parametrize("name", DRAWS)
def test_a_training_does_not_depend_on_the_state_of_the_generators_before_it(name, train, as_units):
    results = []
    for seed in range(2):
        with seed_all_temporarily(seed):
            results.append(train(make_task(DRAWS[name], as_units)))
    assert same(*results)


@pytest.mark.parametrize("name", DRAWS)
def test_equal_weights_get_equal_metrics(name):
    training = Training(make_task(DRAWS[name], as_units=False), iid, 1, Rand(0))
    parameters = torch.ones_like(training.initial())
    parameters[-9:-3] = 0  # or all classes would have the same score
    assert training.evaluate(parameters) == training.evaluate(parameters)
