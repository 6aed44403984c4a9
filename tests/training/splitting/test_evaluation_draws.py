"""A model that is split over workers gets new random numbers for each batch of an evaluation."""

from __future__ import annotations

import random
from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional

from quorate.core.prng import Rand
from quorate.exchange.exchange import Exchange
from quorate.programs.pipeline import pipeline
from quorate.programs.sharded_sgd import sharded_sgd
from quorate.tasks import Data, Task
from quorate.tasks.partitions.iid import iid
from quorate.training.splitting.divided_training import DividedTraining
from tests.programs.pipelines import ADAM
from tests.tiny import simulate

ROWS = 2500  # several batches


class Noise(nn.Module):
    def forward(self, x):
        return x + torch.randn_like(x)


class PythonNoise(nn.Module):
    def forward(self, x):
        return x + random.random()


PROGRAMS = {"pipeline": pipeline, "sharded": partial(sharded_sgd, shards="parameters")}


def evaluate(program, noise):
    seen = []

    def keep_outputs(output, _):
        seen.append(output)
        return 0.0

    def make_model():
        return nn.Sequential(nn.Linear(2, 2), noise(), nn.Linear(2, 2))

    data = Data(torch.zeros(ROWS, 2), torch.zeros(ROWS, 2))
    task = replace(Task(make_model, functional.mse_loss, data, data), metrics={"kept": keep_outputs})
    training = DividedTraining(task, iid, 1 if program is pipeline else 2, Rand(0))
    simulate(partial(program, training=training, exchange=Exchange(), optimizer=ADAM, steps=1, batch=8), 2)
    return seen[-1]


@pytest.mark.parametrize("name", PROGRAMS)
def test_no_two_rows_get_the_same_noise(name):
    assert len(evaluate(PROGRAMS[name], Noise).unique(dim=0)) == ROWS


@pytest.mark.parametrize("name", PROGRAMS)
def test_draws_from_pythons_generator_are_repeatable(name):
    assert torch.equal(evaluate(PROGRAMS[name], PythonNoise), evaluate(PROGRAMS[name], PythonNoise))
