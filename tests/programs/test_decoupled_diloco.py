from __future__ import annotations

from functools import partial

import pytest
import torch

from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.engines.fault_schedule import FaultSchedule
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.codecs.bin_means import BinMeans
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.top_k import TopK
from quorate.exchange.exchange import Exchange
from quorate.programs import make_plan
from quorate.programs.decoupled_diloco import decoupled_diloco
from quorate.programs.diloco import diloco
from quorate.training.optimizer import Optimizer
from quorate.training.outer_optimizers.sgd import Sgd
from quorate.training.sync_periods.adaptive import Adaptive
from quorate.training.sync_periods.every import every
from tests.programs.catalog import assert_same
from tests.programs.recorders import Memory
from tests.tiny import classes, train, training

SGD = Optimizer("sgd", {"lr": 0.1})
SETTINGS = {"optimizer": SGD, "period": partial(every, tau=4), "steps": 12, "batch": 4}


def exact(size=4, unequal=False):
    model = partial(torch.nn.Linear, 6, 3, dtype=torch.float64)
    return training(classes(model, dtype=torch.float64), size, unequal=unequal)


@pytest.mark.slow
@pytest.mark.parametrize("unequal", [False, True])
@pytest.mark.parametrize("steps", [12, 14])
def test_if_all_are_in_time_it_is_diloco(unequal, steps):
    settings = SETTINGS | {"steps": steps}
    ours, _ = train(decoupled_diloco, exact(unequal=unequal), **settings, quorum=4)
    theirs, _ = train(diloco, exact(unequal=unequal), **settings)
    torch.testing.assert_close(ours[0], theirs[0], rtol=1e-10, atol=1e-12)


def simulated(slow, recorder=None, size=4, exchange=None, event=(), **settings):
    """Train with a second a step, and one worker that needs `slow` seconds; return the results and the clock."""
    node = [{"ranks": [2], "seconds_per_sample": slow / 4}]
    cluster = Cluster(seconds_per_sample=0.25, latency=0.001, node=node, event=event)
    made = partial(decoupled_diloco, training=exact(size), exchange=exchange or Exchange(), **(SETTINGS | settings))
    simulator = Simulator(size, cluster, recorder=recorder, schedule=FaultSchedule(cluster, size))
    return simulator.run(made), simulator.clock


def test_slow_worker_contributes_without_delaying_the_others():
    memory = Memory()
    ends, clock = simulated(3, memory, quorum=3)
    assert_same(ends, [ends[0]] * 4)
    assert clock < 21  # 36 if all waited for it
    done = [step for step in range(1, 13) if memory.losses[2, step] == memory.losses[2, step]]
    assert 4 <= len(done) < 12
    assert all(memory.losses[rank, step] > 0 for rank in (0, 1, 3) for step in range(1, 13))


def test_a_change_that_comes_after_the_grace_period_is_part_of_the_next_one():
    """Two workers, of which one needs six seconds a step; plain averaging shows what the second meeting combines."""
    memory = Memory()
    plain = {"outer_optimizer": Sgd(), "steps": 8}
    simulated(6, memory, quorum=1, grace=0.5, size=3, **plain)
    own = {step: memory.kept[2, step][1] for step in range(1, 9)}
    shared = {step: memory.kept[2, step][0] for step in range(1, 9)}
    assert int(own[4]["steps"]) == 1  # not taken
    assert not torch.equal(own[4]["local"], shared[4]["parameters"])
    carried = own[4]["local"] - shared[4]["parameters"]
    torch.testing.assert_close(carried, own[1]["local"] - exact(3).initial())


@pytest.mark.integration
@pytest.mark.parametrize("quorum", [0, 1, 3])
def test_the_run_continues_without_workers_that_fail(quorum):
    event = [{"kind": "crash", "at": 5.0, "ranks": [2]}, {"kind": "crash", "at": 6.5, "ranks": [3]}]
    ends, _ = simulated(1, quorum=quorum, event=event)
    assert torch.equal(ends[0], ends[1])


@pytest.mark.integration
def test_codec_compresses_both_upload_and_download():
    _, plain = train(decoupled_diloco, training(size=4), **SETTINGS)
    codec = Exchange(ErrorFeedback(TopK(0.1)))
    ends, trace = train(decoupled_diloco, training(size=4), codec, **SETTINGS)
    assert trace.bytes < plain.bytes / 2
    assert_same(ends, [ends[0]] * 4)


@pytest.mark.parametrize(
    ("wrong", "says"),
    [
        ({"period": Adaptive()}, "`decoupled_diloco` needs a fixed period, not an adaptive one"),
        ({"quorum": 5}, "`quorum` is a number of the 4 workers; got 5"),
    ],
)
def test_invalid_settings_are_refused_before_the_run(wrong, says):
    with pytest.raises(RecipeError, match=says):
        make_plan(partial(decoupled_diloco, **(SETTINGS | wrong)), 4)


@pytest.mark.integration
def test_the_resumed_run_has_the_state_of_the_synchroniser():
    whole = Memory()
    codec = Exchange(ErrorFeedback(BinMeans(2, block=8)))
    ends, _ = simulated(1, whole, exchange=codec)
    rest, _ = simulated(1, Memory(whole, 5), exchange=codec)
    assert_same(rest, ends)
