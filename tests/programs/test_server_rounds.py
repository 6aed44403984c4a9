"""See also `tests/loops/federation`, which compares the rules with plain PyTorch."""

from __future__ import annotations

from functools import partial
from math import isnan

import pytest
import torch
from torch import nn

import quorate
from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError, RunError
from quorate.engines.fault_schedule import FaultSchedule
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.aggregators.median import median
from quorate.exchange.exchange import Exchange
from quorate.programs import make_plan, require_trainable
from quorate.programs.server_rounds import server_rounds
from quorate.training.optimizer import Optimizer
from quorate.training.rate_tolerance import Tolerance
from tests.programs.recorders import Memory
from tests.tiny import classes, training

ENTRIES = 10_003
BYTES = ENTRIES * 2.125 / 8  # of the model in `int2`


def build():
    return nn.Sequential(nn.Linear(6, 1000), nn.Tanh(), nn.Linear(1000, 3))


class Steps(Memory):
    def should_checkpoint(self, step):
        return False

    def leave(self, rank, now):
        pass


def simulate(workers, steps, model=build, **machines):
    """Train with a second a step; return the results, the clock and the recorder."""
    cluster = Cluster(**{"seconds_per_sample": 0.25, "latency": 0.005} | machines)
    settings = {"exchange": Exchange(), "optimizer": Optimizer("adam", {"lr": 0.003}), "steps": steps, "batch": 4}
    made = training(classes(model, n=4 * workers), workers)
    recorder = Steps()
    simulator = Simulator(workers + 1, cluster, recorder=recorder, schedule=FaultSchedule(cluster, workers + 1))
    return simulator.run(partial(server_rounds, training=made, **settings)), simulator.clock, recorder


def test_check_and_run_refuse_an_optimizer_with_its_own_weights(monkeypatch):
    monkeypatch.setattr(Optimizer, "_tolerance", Tolerance(undoes_merges=True))
    program = partial(server_rounds, optimizer=Optimizer("adam", {}))
    with pytest.raises(RecipeError, match="own copy of the weights"):
        require_trainable(program, training(classes(build, n=8), 2))
    with pytest.raises(RunError, match="own copy of the weights"):
        simulate(2, 4)


@pytest.mark.integration
def test_stragglers_and_crashes_delay_nobody():
    slow = [{"ranks": [2], "seconds_per_sample": 1.0}]
    ends, clock, recorder = simulate(4, 24, node=slow, event=[{"at": 7.3, "kind": "crash", "ranks": [1]}])
    assert ends[1] is None
    assert all(torch.equal(ends[0], ends[rank]) for rank in (2, 3, 4))
    assert clock < 24 + 4.2  # the last round waits for one step of the slow worker
    assert sum(not isnan(recorder.losses[2, step]) for step in range(1, 25)) in (6, 7)


@pytest.mark.slow
@pytest.mark.parametrize(("workers", "least", "most"), [(2, 1, 4), (6, 2, 6)])
def test_auto_sends_no_more_than_the_servers_link_carries(monkeypatch, workers, least, most):
    periods = []
    monkeypatch.setattr(Steps, "commit", lambda _, rank, step, *rest: rank or periods.append(rest[-1]["period"]))
    server = [{"ranks": [workers], "uplink": 2 * BYTES, "downlink": 2 * BYTES}]
    _, clock, _ = simulate(workers, 30, node=server)
    assert all(least <= each <= most for each in periods[12:])
    first_model, last_round = 4 * ENTRIES / (2 * BYTES), 2 * workers
    assert clock < first_model + 30 * 1.04 + last_round + 4


@pytest.mark.slow
def test_64_workers_with_stragglers_and_crashes_learn(tmp_path):
    cluster = {
        "seconds_per_sample": {"name": "lognormal", "median": "5 ms", "sigma": 0.5},
        "uplink": "10 Mbit/s",
        "downlink": "10 Mbit/s",
        "latency": "10 ms",
        "node": [{"ranks": [64], "uplink": "1 Gbit/s", "downlink": "1 Gbit/s"}],
        "event": [{"at": "0.5 s", "kind": "crash", "ranks": [5, 6, 7]}],
    }
    recipe = {"workers": 65, "program": {"name": "server_rounds", "steps": 40, "batch": 8}, "cluster": cluster}
    recipe |= {"optimizer": {"name": "adam", "lr": 0.01}, "diagnosis": {"trials": 0}}
    assert quorate.simulate(recipe, out=tmp_path / "run").result["accuracy"] > 0.85


@pytest.mark.parametrize(
    ("size", "settings", "says"),
    [
        (1, {}, "a rank for the server"),
        (3, {"period": 4}, '"auto" has no setting `period`'),
        (3, {"rule": "diloco", "overlap": 50}, "below `period`"),
        (3, {"exchange": Exchange(aggregator=partial(median, f=1))}, "needs 3 workers"),
    ],
)
def test_wrong_settings_are_refused(size, settings, says):
    with pytest.raises(RecipeError, match=says):
        make_plan(partial(server_rounds, **settings), size)
