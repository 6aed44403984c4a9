from __future__ import annotations

import pytest
import torch

from quorate.programs.diloco import diloco
from quorate.programs.gossip import gossip
from quorate.programs.local_sgd import local_sgd
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.training.lr_schedules.constant import constant
from quorate.training.lr_schedules.steps import steps
from quorate.training.optimizer import Optimizer
from tests.programs.catalog import bound
from tests.tiny import simulate, training


def test_constant_factor_is_always_one():
    assert constant(0, 1) == constant(10**6, 10**4) == 1


@pytest.mark.integration
@pytest.mark.parametrize("program", [synchronous_sgd, local_sgd, diloco, gossip])
def test_is_the_default_of_programs_and_another_schedule_changes_the_result(program):
    def ends(**settings):
        sgd = Optimizer("sgd", {"lr": 0.1, "momentum": 0.9})
        return simulate(bound(program.__name__, training(size=3), optimizer=sgd, **settings), 3)[0]

    assert torch.equal(ends(), ends(learning_rate=constant))
    assert not torch.equal(ends(), ends(learning_rate=lambda step, size: steps(step, size, at=[4])))


@pytest.mark.integration
@pytest.mark.parametrize("program", [synchronous_sgd, local_sgd, gossip])
def test_half_the_factor_is_half_the_learning_rate(program):
    def ends(lr, factor):
        sgd = Optimizer("sgd", {"lr": lr, "momentum": 0.9})
        settings = {"optimizer": sgd, "learning_rate": lambda step, size: factor}
        return simulate(bound(program.__name__, training(size=3), **settings), 3)[0]

    assert torch.equal(ends(0.25, 0.5), ends(0.125, 1.0))
