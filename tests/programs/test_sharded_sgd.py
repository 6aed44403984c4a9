from __future__ import annotations

from functools import partial

import pytest
import torch

from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.engines.trace import Trace
from quorate.exchange.aggregators.median import median
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.int8 import Int8
from quorate.exchange.codecs.power_sgd import PowerSgd
from quorate.exchange.codecs.sign import Sign
from quorate.exchange.collectives.naive import naive
from quorate.exchange.collectives.ring import ring
from quorate.exchange.exchange import Exchange
from quorate.programs import make_plan
from quorate.programs.sharded_sgd import sharded_sgd
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.tasks.partitions.by_size import by_size
from quorate.training.optimizer import Optimizer
from quorate.training.splitting.divided_training import DividedTraining
from quorate.training.training import Training
from tests.programs.pipelines import ADAM, deep, same, transformer
from tests.programs.recorders import Memory
from tests.tiny import simulate
from tests.training.splitting.residual_model import pictures

SHARDS = ["states", "gradients", "parameters"]
SGD = Optimizer("sgd", {"lr": 0.1, "momentum": 0.9})


def replicated(task, size, optimizer=ADAM, steps=3):
    """Train by workers that have the whole state."""
    training = Training(task, by_size, size, Rand(1))
    program = partial(synchronous_sgd, training=training, exchange=Exchange(collective=naive))
    return training.layout.views(simulate(partial(program, optimizer=optimizer, steps=steps, batch=8), size)[0])


def sharded(task, size, shards, optimizer=ADAM, steps=3, exchange=None, simulator=None, **settings):
    """Train by workers that have shares of the state; return the parameters of all by name."""
    training = (Training if shards == "states" else DividedTraining)(task, by_size, size, Rand(1))
    program = partial(sharded_sgd, training=training, exchange=exchange or Exchange(), shards=shards, **settings)
    found = simulate(partial(program, optimizer=optimizer, steps=steps, batch=8), size, **(simulator or {}))
    if shards == "states":
        return training.layout.views(found[0])
    return {name: view for part in found for name, view in part.layout.views(part.parameters).items()}


@pytest.mark.slow
@pytest.mark.parametrize("shards", SHARDS)
@pytest.mark.parametrize("make", [transformer, partial(deep, normalised=True), pictures])
def test_gives_the_bits_of_workers_that_have_the_whole_state(make, shards):
    found = sharded(make(), 3, shards, shares=(1, 0, 3), simulator={"check_aliasing": True})
    assert same(found, replicated(make(), 3))


@pytest.mark.slow
@pytest.mark.parametrize("shards", SHARDS)
def test_an_optimizer_that_needs_whole_parameters_gets_them(shards):
    lamb = Optimizer("lamb", {"lr": 0.01})
    assert same(sharded(transformer(), 3, shards, lamb), replicated(transformer(), 3, lamb))


@pytest.mark.integration
@pytest.mark.parametrize("shards", SHARDS)
def test_the_norm_of_the_whole_gradient_is_clipped(shards):
    clipping = Optimizer("sgd", {"lr": 0.5}, clip_norm=0.1)
    one, other = sharded(deep(), 2, shards, clipping), replicated(deep(), 2, clipping)
    assert all(torch.allclose(one[name], other[name], atol=1e-6) for name in other)
    assert not same(one, sharded(deep(), 2, shards, Optimizer("sgd", {"lr": 0.5})))


@pytest.mark.slow
@pytest.mark.parametrize("shards", SHARDS)
@pytest.mark.parametrize("optimizer", [ADAM, Optimizer("lamb", {"lr": 0.01})])
def test_a_run_that_is_resumed_ends_with_the_same_bits(shards, optimizer):
    whole = Memory()
    ends = sharded(transformer(), 3, shards, optimizer, simulator={"recorder": whole})
    assert same(sharded(transformer(), 3, shards, optimizer, simulator={"recorder": Memory(whole, 2)}), ends)


@pytest.mark.integration
@pytest.mark.parametrize("shards", SHARDS)
def test_each_worker_keeps_its_share_of_the_state_only(shards):
    memory, total = Memory(), sum(view.numel() for view in replicated(deep(), 1).values())
    sharded(deep(), 4, shards, simulator={"recorder": memory})
    for rank in range(4):
        shared, own = memory.kept[rank, 3]
        held = sum(tensor.numel() for tensor in own.values() if tensor.dim())
        assert held == pytest.approx((2 if shards == "states" else 3) * total / 4, abs=20)
        assert sum(tensor.numel() for tensor in shared.values()) == (total if shards == "states" else 0)


@pytest.mark.integration
def test_sharding_parameters_adds_about_half_to_the_traffic():
    sent = []
    for shards in SHARDS:
        few, many = Trace(2), Trace(2)
        sharded(deep(), 2, shards, steps=1, simulator={"trace": few})
        sharded(deep(), 2, shards, steps=3, simulator={"trace": many})
        sent.append((many.bytes - few.bytes) / 2)
    total, last = sum(view.numel() for view in replicated(deep(), 1).values()), 8 * 3 + 3
    assert sent == [2 * 4 * total, 2 * 4 * total, (3 * total - last) * 4]  # the last layer's stay for its backward pass


@pytest.mark.integration
@pytest.mark.parametrize("shards", SHARDS)
def test_gradients_may_be_compressed(shards):
    exact, coarse = (sharded(deep(), 3, shards, SGD, exchange=each) for each in (Exchange(), Exchange(Int8())))
    assert not same(exact, coarse)
    assert all(torch.allclose(exact[name], coarse[name], atol=0.02) for name in exact)


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"shares": (1, 2)}, "number for each of the 3 workers"),
        ({"shares": (0, 0, 0)}, "not all 0"),
        ({"exchange": Exchange(aggregator=median)}, "needs whole updates"),
        ({"exchange": Exchange(collective=ring)}, "can't use an all-reduce collective"),
        ({"exchange": Exchange(ErrorFeedback(Sign()))}, "must encode each shard separately and keep no state"),
        ({"exchange": Exchange(PowerSgd())}, "must encode each shard separately"),
    ],
)
def test_unsupported_settings_are_refused_before_the_run(settings, problem):
    exchange = settings.pop("exchange", Exchange())
    with pytest.raises(RecipeError, match=problem):
        make_plan(partial(sharded_sgd, **settings), 3, exchange=exchange)
