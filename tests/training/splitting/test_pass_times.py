"""Measured times of units, on a clock that the units themselves move."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from quorate.core import device_time
from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.tasks import Data, Task
from quorate.tasks.partitions.iid import iid
from quorate.training.splitting.divided_training import DividedTraining
from quorate.training.splitting.pass_times import measure_unit_times


class Slow(nn.Linear):
    """Takes 3 seconds and 0.5 for each sample."""

    clock = 0.0

    def forward(self, x):
        if x.device.type == "cpu":
            Slow.clock += 3 + 0.5 * len(x)
        return super().forward(x)


def training(*layers):
    data = Data(torch.randn(40, 4), torch.arange(40) % 4)
    return DividedTraining(Task(lambda: nn.Sequential(*(make() for make in layers)), None, data, data), iid, 1, Rand(0))


def test_a_pass_takes_a_fixed_time_and_one_for_each_sample(monkeypatch):
    monkeypatch.setattr(device_time, "time", SimpleNamespace(perf_counter=lambda: Slow.clock))
    found = measure_unit_times(training(lambda: nn.Linear(4, 4), lambda: Slow(4, 4), lambda: Slow(4, 4)), 32)
    assert found["1"].forward == pytest.approx((3, 0.5))
    assert found["1"].backward == (0, 0)
    assert found["1"] is found["2"]
    assert found["0"].forward.seconds(10) == 0


def test_real_passes_take_time():
    forward, backward = measure_unit_times(training(lambda: nn.Linear(4, 4), nn.ReLU), 32)["0"]
    assert forward.seconds(32) > 0
    assert backward.seconds(32) > 0


def test_a_unit_that_fails_is_named():
    class Failing(nn.Identity):
        def forward(self, x):
            if x.device.type == "cpu":
                raise ValueError("no such mode")
            return x

    with pytest.raises(RecipeError, match=r"unit `1` of the model failed: .*no such mode"):
        measure_unit_times(training(lambda: nn.Linear(4, 4), Failing), 8)
