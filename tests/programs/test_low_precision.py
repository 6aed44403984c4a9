from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.exchange import Exchange
from quorate.loops.settings import _build_program
from quorate.tasks import Data, Task
from quorate.training.optimizer import Optimizer
from tests.tiny import training

SETTINGS = {
    "local_sgd": {"period": 2},
    "diloco": {"period": 2},
    "gossip": {"topology": "ring"},
    "push_sum": {},
    "easgd": {"period": 2},
    "ad_psgd": {},
    "hierarchical_local_sgd": {"period": 2, "site_period": 1, "sites": {"ranks": [[0, 1, 2], [3, 4, 5]]}},
}


@pytest.mark.parametrize("name", SETTINGS)
def test_averaging_equal_bfloat16_parameters_leaves_them_unchanged(name):
    data = Data(torch.ones(24, 16, dtype=torch.bfloat16), torch.arange(24) % 3)
    made = training(Task(lambda: nn.Linear(16, 3).bfloat16(), nn.functional.cross_entropy, data, data), size=6)
    program = _build_program(name, SETTINGS[name])
    settings = {"optimizer": Optimizer("sgd", {"lr": 0.0}), "steps": 4, "batch": 2}
    ends = Simulator(6).run(lambda node: program(node, made, Exchange().laid_out(made.layout), **settings))
    assert torch.equal(ends[0], made.initial())
