from __future__ import annotations

import pytest
import torch

from quorate.core.cluster import Cluster
from quorate.core.trees import flatten, nest
from quorate.programs.common.sync_statistics import (
    LocalStepTimer,
    distances_between,
    measure_sync_statistics,
    squared_distance,
)
from quorate.training.sync_periods import Statistics
from tests.tiny import randn, simulate, training

PLAIN = Statistics(step=7, steps=20, learning_rate=0.1)


def test_distances_are_summed_in_double_precision():
    one, other = randn(1000), randn(1000, seed=1)
    wanted = (one.double() - other.double()).square().sum()
    got = squared_distance(one, other)
    assert (got.shape, got.dtype) == ((1,), torch.float64)
    assert float(got) == pytest.approx(float(wanted), rel=1e-6)
    assert distances_between(((one, other), (one, one))) == [pytest.approx(float(wanted.sqrt()), rel=1e-6), 0]


def test_a_timer_continues_from_a_checkpoint():
    timer = LocalStepTimer()
    timer.add_step(0.1)
    timer.add_step(0.2)
    timer.seconds += 1
    assert (
        LocalStepTimer.from_state(nest(flatten(timer.state())))
        == timer
        == LocalStepTimer(2, pytest.approx(1.3), pytest.approx(0.3))
    )
    assert LocalStepTimer.from_state({}) == LocalStepTimer()


def measured(needs, size=3, cluster=None, computing=(1.0, 2.0, 4.0)):
    made = training(size=size, unequal=True)
    timers = [LocalStepTimer(4, 10.0, computing[rank]) for rank in range(size)]

    async def program(node):
        before, after = made.initial() + node.rank + 1, made.initial().clone()
        samples = made.batch(node.rank, 0, 4)
        return await measure_sync_statistics(
            node, made, needs, before, after, samples, timers[node.rank], PLAIN, 100, made.weights
        )

    return made, timers, simulate(program, size, *([cluster] if cluster else []))


def test_without_a_need_nothing_is_measured_or_sent():
    _, timers, got = measured(frozenset())
    assert repr(got[0]) == repr(PLAIN)
    assert timers[0] == LocalStepTimer(4, 10.0, 1.0)


def test_the_variance_is_weighted_and_equal_on_all_workers():
    made, _, got = measured(frozenset(["variance"]))
    d = made.layout.numel
    assert got[0].variance == got[1].variance == got[2].variance
    assert got[0].variance == pytest.approx(sum(w * (k + 1) ** 2 * d for k, w in enumerate(made.weights)), rel=1e-5)


def test_timings_come_from_the_slowest_worker_and_the_timer_resets():
    """Two gradients of four samples take 8 seconds; the round had taken 10, 4 of them in 4 steps of the slowest."""
    made, timers, got = measured(
        frozenset(["control"]), cluster=Cluster(seconds_per_sample=1.0, uplink=1e12, downlink=1e12, latency=0.0)
    )
    assert all(vars(each) | {"variance": 0} == vars(got[0]) | {"variance": 0} for each in got)
    assert got[0].step_seconds == 1
    assert got[0].sync_seconds == pytest.approx(10 + 8 - 4)
    assert got[0].sync_bytes == 100 + 4 * made.layout.numel + 6 * 8
    assert (timers[0].steps, timers[0].computing) == (0, 0)
    assert timers[0].seconds == pytest.approx(0, abs=1e-6)


def test_equal_replicas_give_no_estimate_of_smoothness():
    made = training(size=2)

    async def program(node):
        here, samples = made.initial(), made.batch(node.rank, 0, 4)
        return await measure_sync_statistics(
            node, made, frozenset(["control"]), here, here.clone(), samples, LocalStepTimer(1), PLAIN, 0
        )

    for got in simulate(program, 2):
        assert (got.lipschitz, got.smoothness) == (0, 0)
        assert got.divergence > 0
