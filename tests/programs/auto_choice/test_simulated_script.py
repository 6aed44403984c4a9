"""`auto` with `split_work` on the simulator."""

from __future__ import annotations

from functools import partial

import pytest
import torch

from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.exchange import Exchange
from quorate.programs import make_plan
from quorate.programs.auto import auto
from quorate.programs.auto_choice.simulated_script import SimulatedScript
from quorate.training.optimizer import Optimizer
from tests.programs.recorders import StepMetrics
from tests.tiny import classes, training

STEPS = 40
ADAM = Optimizer("adam", {"lr": 0.001})
SGD = Optimizer("sgd", {"lr": 0.01})
SLOW = {"seconds_per_sample": 0.4}
THIN = {"uplink": 100.0, "downlink": 100.0}


def make_model():
    return torch.nn.Sequential(torch.nn.Linear(6, 100), torch.nn.Tanh(), torch.nn.Linear(100, 3))


def run(last=None, recorder=None, **settings):
    """Return the parameters and the record of three machines, of which the last may differ."""
    nodes = [] if last is None else [{"ranks": [2], **last}]
    cluster = Cluster(uplink=1e4, downlink=1e4, latency=0.005, seconds_per_sample=0.1, node=nodes)
    recorder = recorder or StepMetrics()
    settings = {"optimizer": ADAM, "steps": STEPS, "batch": 2, "split_work": True} | settings
    program = partial(auto, training=training(classes(make_model, n=400), 3), exchange=Exchange(), **settings)
    first, *others = Simulator(3, cluster, recorder=recorder).run(program)
    assert all(each.equal(first) for each in others)
    return first, recorder


def list_clocks(recorder):
    return [each["clock"] for each in recorder.metrics.values()]


@pytest.mark.promise
@pytest.mark.parametrize(
    ("last", "optimizer"), [(None, SGD), (SLOW, ADAM), (THIN, ADAM)], ids=["equal", "slow", "thin"]
)
def test_all_clocks_end_at_the_steps_of_one_machine_also_after_resuming(monkeypatch, last, optimizer):
    lines = []
    monkeypatch.setattr(SimulatedScript, "report", lambda _, text: lines.append(text))
    parameters, whole = run(last, optimizer=optimizer)
    made = len(whole.metrics)
    assert made < 0.9 * STEPS
    assert [whole.kept[rank, made][0]["clock"][0] for rank in range(3)] == [STEPS] * 3
    assert any("don't wait for rank 2" in each for each in lines) == (last is not None)

    resumed, rest = run(last, StepMetrics(whole, made - 6), optimizer=optimizer)
    assert list_clocks(rest)[-1] == STEPS
    if last is None:  # a checkpoint has no roster
        assert resumed.equal(parameters)
    resumed, rest = run(last, StepMetrics(whole, made), optimizer=optimizer)
    assert not rest.metrics
    if last is None:  # with followers, a checkpoint has their older model
        assert resumed.equal(parameters)


@pytest.mark.slow
@pytest.mark.parametrize("max_gain", [1, 1.25])
def test_no_step_counts_for_more_than_the_limit(max_gain):
    clocks = list_clocks(run(max_gain=max_gain, steps=24)[1])
    assert clocks[-1] == 24
    assert all(clock <= max_gain * step for step, clock in enumerate(clocks, 1))
    assert (len(clocks) < 24) == (max_gain > 1)


@pytest.mark.parametrize(
    ("settings", "text"),
    [({"max_gain": 2}, "which this run lacks"), ({"split_work": True, "max_gain": 0.5}, "at least 1; got 0.5")],
)
def test_a_wrong_limit_is_refused(settings, text):
    with pytest.raises(RecipeError, match=text):
        make_plan(partial(auto, **settings), 2)
