"""Merges into weights of 16 bits, in the simulator."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate.exchange.codecs.int4 import Int4
from quorate.exchange.exchange import Exchange
from quorate.loops.settings import _build_program
from quorate.programs.local_steps.remainders import restore_rounding, view_unrounded
from quorate.tasks import Data, Task
from quorate.training.optimizer import Optimizer
from tests.programs.catalog import assert_same
from tests.programs.recorders import Memory
from tests.tiny import simulate, training

PROGRAMS = [
    ("streaming_sgd", {"fragments": 1}),
    ("streaming_sgd", {"fragments": 2, "scatter": True}),
    ("local_sgd", {"period": 1}),
    ("local_sgd", {"period": 1, "overlap": 1}),
    ("diloco", {"period": 1, "overlap": 1, "merge": "keep_progress", "outer_optimizer": "sgd"}),
]
STEPS = 8


def create(dtype):
    model = nn.Linear(4, 1, bias=False, dtype=dtype)
    nn.init.constant_(model.weight, 1.5)
    return model


def make_program(name, settings, dtype, exchange):
    """Return a program for four workers, each of which moves one of the weights to its next value in each step."""
    data = Data(torch.eye(4, dtype=dtype), torch.zeros(4, 1, dtype=dtype))
    made = training(Task(lambda: create(dtype), lambda output, _: output.mean(), data, data), size=4)
    optimizer = Optimizer("sgd", {"lr": torch.finfo(dtype).eps})
    program = _build_program(name, settings)
    return lambda node: program(node, made, exchange.laid_out(made.layout), optimizer=optimizer, steps=STEPS, batch=1)


@pytest.mark.integration
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
@pytest.mark.parametrize(("name", "settings"), PROGRAMS)
def test_means_below_the_resolution_add_up_as_in_a_plain_float32_loop(name, settings, dtype):
    model = create(torch.float32)
    optimizer = torch.optim.SGD(model.parameters(), torch.finfo(dtype).eps)
    for _ in range(STEPS):
        optimizer.zero_grad()
        model(torch.eye(4)).mean().backward()
        optimizer.step()
    for end in simulate(make_program(name, settings, dtype, Exchange()), 4):
        torch.testing.assert_close(end, model.weight[0].to(dtype), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "settings"), PROGRAMS)
def test_resumes_exactly(name, settings):
    program = make_program(name, settings, torch.bfloat16, Exchange(Int4()))
    whole = Memory()
    ends = simulate(program, 4, recorder=whole)
    resumed = Memory(whole, 3)
    assert_same(simulate(program, 4, recorder=resumed), ends)
    assert whole.kept[0, 3][1]["remainder"].any()
    torch.testing.assert_close(resumed.kept[0, 7], whole.kept[0, 7], rtol=0, atol=0)


def test_a_value_that_has_shrunk_since_its_merge_keeps_its_sign():
    weights = torch.zeros(3, dtype=torch.bfloat16)
    view = view_unrounded(weights, restore_rounding(weights, {}, weights.device))
    view.write(slice(0, 3), torch.full((3,), 0.999))
    weights[1:] = torch.tensor([0, 1e-5])
    kept, pruned, variance = view.read(slice(0, 3), torch.empty(3))
    assert kept == 0.999
    assert pruned == 0
    assert variance > 0


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64], ids=str)
def test_a_slice_keeps_its_remainder_through_an_addition(dtype):
    weights = torch.ones(3, dtype=torch.bfloat16)
    rounding = restore_rounding(weights, {"remainder": torch.tensor([1.0, 2.0, 3.0]) / 4096}, weights.device)
    view_unrounded(weights, rounding).add_to(slice(1, 3), torch.tensor([1 + 4 / 4096, -4], dtype=dtype))
    assert weights.tolist() == [1, 2, -3]
    assert (4096 * rounding["remainder"]).tolist() == [1, 6, 3]


def test_a_remainder_counts_up_to_the_rounding_error_of_its_weight():
    weights = torch.tensor([256, 256, -512, -512], dtype=torch.bfloat16)
    view = view_unrounded(weights, {"remainder": torch.tensor([9.0, -9.0, 9.0, -9.0])})
    assert view.read(slice(0, 4), torch.empty(4)).tolist() == [257, 255, -510, -514]
