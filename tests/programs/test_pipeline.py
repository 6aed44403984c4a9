from __future__ import annotations

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.mesh import Mesh
from quorate.exchange.codecs.int8 import Int8
from quorate.programs import make_plan
from quorate.programs.cuts.at import at
from quorate.programs.pipeline import pipeline
from quorate.programs.schedules.gpipe import gpipe
from quorate.programs.schedules.interleaved import interleaved
from quorate.programs.schedules.one_f_one_b import one_f_one_b
from quorate.programs.schedules.zbv import zbv
from quorate.programs.schedules.zero_bubble import zero_bubble
from quorate.tasks import Data, Task
from quorate.training.optimizer import Optimizer
from tests.programs.pipelines import ADAM, deep, same, staged, transformer, whole
from tests.tiny import randn

SCHEDULES = {
    "gpipe": gpipe,
    "one_f_one_b": one_f_one_b,
    "interleaved": interleaved,
    "zero_bubble": partial(zero_bubble, parts=1),
    "zbv": zbv,
}


@pytest.mark.slow
@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("make", [deep, transformer])
def test_a_pipeline_gives_the_bits_of_one_worker_that_accumulates(schedule, make):
    assert same(staged(make(), 2, schedule=SCHEDULES[schedule]), whole(make()))


@pytest.mark.slow
@pytest.mark.parametrize("schedule", ["one_f_one_b", "zbv"])
def test_copies_of_a_pipeline_give_the_bits_of_data_parallel_workers(schedule):
    assert same(staged(transformer(), 2, 2, schedule=SCHEDULES[schedule]), whole(transformer(), 2))


@pytest.mark.integration
def test_running_statistics_are_those_of_one_worker():
    assert same(staged(deep(normalised=True), 3), whole(deep(normalised=True)))


@pytest.mark.slow
def test_random_numbers_do_not_depend_on_the_cut():
    task = transformer(dropout=0.5)
    cuts = [staged(task, 3, cut=partial(at, units_before=places)) for places in ((1, 4), (2, 5), (3, 4))]
    assert same(cuts[0], cuts[1])
    assert same(cuts[0], cuts[2])
    assert not same(cuts[0], staged(transformer(), 3))


@pytest.mark.integration
def test_the_norm_of_all_stages_is_clipped():
    clipping = Optimizer("sgd", {"lr": 0.5}, clip_norm=0.1)
    one, other = staged(deep(), 3, optimizer=clipping), whole(deep(), optimizer=clipping)
    assert all(torch.allclose(one[name], other[name], atol=1e-6) for name in other)
    assert not same(one, staged(deep(), 3, optimizer=Optimizer("sgd", {"lr": 0.5})))


@pytest.mark.integration
def test_tied_gradients_may_be_sent_once_a_step():
    one, other = (staged(transformer(), 2, exact_ties=exact, optimizer=SGD) for exact in (False, True))
    assert all(torch.allclose(one[name], other[name], atol=1e-5) for name in other)


@pytest.mark.integration
def test_copies_may_average_their_parameters_after_some_steps():
    often, seldom = (staged(deep(), 2, 2, local_steps=steps, optimizer=SGD) for steps in (1, 3))
    assert all(torch.allclose(often[name], seldom[name], atol=0.02) for name in often)
    assert not same(often, seldom)


SGD = Optimizer("sgd", {"lr": 0.01})


@pytest.mark.integration
def test_activations_may_be_compressed():
    exact, coarse = staged(deep(), 2), staged(deep(), 2, activation_codec=Int8())
    assert not same(exact, coarse)
    assert all(torch.allclose(exact[name], coarse[name], atol=0.1) for name in exact)


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        (
            {"mesh": Mesh(stage=3)},
            r"\[mesh\] has data x stage x within = 1 x 3 x 1 = 3 places, but the run has 4 workers",
        ),
        ({"batch": 2}, "a batch of 2 samples can't be divided into 4 micro-batches"),
        ({"schedule": interleaved, "micro_batches": 6}, "needs a multiple of 4 micro-batches, got 6"),
    ],
)
def test_unsupported_settings_are_refused_before_the_run(settings, problem):
    with pytest.raises(RecipeError, match=problem):
        make_plan(partial(pipeline, optimizer=ADAM, steps=1, **settings), 4)


def test_a_model_with_fewer_units_than_stages_is_refused():
    data = Data(randn(8, 6), torch.arange(8) % 3)
    task = Task(lambda: nn.Sequential(nn.Linear(6, 3), nn.Tanh()), functional.cross_entropy, data, data)
    with pytest.raises(QuorateError, match=r"2 units \(0, 1\), which can't be divided into 3 parts"):
        staged(task, 3)
