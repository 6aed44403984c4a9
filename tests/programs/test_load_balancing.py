from __future__ import annotations

from functools import partial
from types import SimpleNamespace

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError, RunError
from quorate.engines.simulator.simulator import Simulator
from quorate.engines.trace import Trace
from quorate.exchange.exchange import Exchange
from quorate.programs.common import load_balancing
from quorate.programs.common.load_balancing import split_by_speed
from quorate.programs.diloco import diloco
from quorate.programs.local_sgd import local_sgd
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.training.elastic_sampler import ElasticTraining
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods.every import every
from tests.programs.recorders import Memory
from tests.tiny import FREE, classes, cnn, mlp, simulate, train, training

ADAM = Optimizer("adam", {"lr": 0.01})
UNEQUAL = Cluster(seconds_per_sample=1e-3, latency=0, node=[{"ranks": [1], "seconds_per_sample": 3e-3}])
PERIODIC = {"period": partial(every, tau=4)}
PROGRAMS = [
    (synchronous_sgd, {}),
    (local_sgd, PERIODIC),
    (diloco, PERIODIC),
    (diloco, {**PERIODIC, "overlap": 2, "fragments": 2}),
]
every_program = pytest.mark.parametrize(("program", "more"), PROGRAMS)


def seconds(program, cluster=UNEQUAL, task=None, size=2, **settings):
    """Return the virtual time of a program, and what it returns."""
    trace, made = Trace(size), training(task or classes(n=400), size)
    bound = partial(program, training=made, exchange=Exchange(), optimizer=ADAM, **settings)
    returned = Simulator(size, cluster, trace=trace).run(bound)
    return trace.seconds, returned[0]


@given(st.integers(1, 500), st.lists(st.floats(1e-3, 1e3), min_size=1, max_size=9), st.integers(1, 3))
def test_samples_are_divided_in_proportion_to_rates_and_everyone_gets_some(total, rates, smallest):
    sizes = split_by_speed(total, rates, smallest)
    assert sum(sizes) == total
    assert min(sizes) >= min(smallest, total // len(rates))
    for size, rate in zip(sizes, rates, strict=True):
        assert size <= max(smallest, total * rate / sum(rates) + 1)


@pytest.mark.slow
@every_program
def test_unequal_machines_together_are_as_fast_as_the_sum_of_their_speeds(program, more):
    equal, _ = seconds(program, steps=96, batch=16, **more)
    taken, _ = seconds(program, steps=96, batch=16, load_balancing=True, **more)
    alone = 96 * 32 * 1e-3
    assert equal > 1.4 * alone  # the slow one holds the other up
    assert taken == pytest.approx(0.75 * alone, rel=0.1)


@pytest.mark.integration
def test_the_division_of_a_step_changes_no_more_than_rounding():
    task = classes(lambda: torch.nn.Linear(6, 3).double(), n=90, dtype=torch.float64)
    _, found = seconds(synchronous_sgd, task=task, steps=40, batch=16, load_balancing=True)
    _, other = seconds(synchronous_sgd, FREE, task, steps=40, batch=16, load_balancing=True)
    torch.testing.assert_close(found, other, rtol=1e-9, atol=1e-11)


@pytest.mark.integration
def test_full_batches_are_all_samples_whoever_computes_them():
    task = classes(lambda: torch.nn.Linear(6, 3).double(), n=90, dtype=torch.float64)
    _, found = seconds(synchronous_sgd, task=task, steps=20, batch="full", load_balancing=True)
    _, other = seconds(synchronous_sgd, FREE, task, steps=20, batch="full")
    torch.testing.assert_close(found, other, rtol=1e-9, atol=1e-11)


def test_non_movable_shards_keep_their_weights_and_samples():
    made = training(size=2, unequal=True)
    assert made.divided_weights([30, 2]) == made.weights
    assert set(made.divided_batch(1, 3, [30, 2], [90, 6]).indices.tolist()) <= set(made.shards[1].tolist())


@pytest.mark.integration
def test_a_machine_that_becomes_slow_gets_fewer_samples():
    slow = {"at": 1, "kind": "slow", "ranks": [0], "lasts": 1000, "factor": 4.0}
    cluster = Cluster(seconds_per_sample=1e-3, latency=0, event=[slow])
    taken, _ = seconds(synchronous_sgd, cluster, steps=200, batch=16, load_balancing=True)
    assert taken < 1 + 200 * 32e-3 / 1.25 * 1.1


@pytest.mark.slow
@every_program
@pytest.mark.parametrize("step", [5, 12])
def test_a_resumed_run_divides_as_before(program, more, step):
    def run(memory):
        made = training(classes(n=400), 2)
        settings = {"optimizer": ADAM, "steps": 24, "batch": 16, "load_balancing": True, **more}
        bound = partial(program, training=made, exchange=Exchange(), **settings)
        return simulate(bound, 2, UNEQUAL, recorder=memory)[0]

    whole = Memory()
    assert torch.equal(run(whole), run(Memory(whole, step)))


@pytest.mark.parametrize("model", [mlp, cnn])
def test_a_machine_with_little_memory_computes_the_same_gradient_in_parts(model):
    made = training(classes(model, shape=(1, 6, 6) if model is cnn else (6,)), 2)
    whole = made.divided_batch(1, 0, [2, 12], [0, 0])
    made.memory[1] = 16 * made.layout.numel + 4 * made._bytes_of_sample
    batch = made.divided_batch(1, 0, [2, 12], [0, 0])
    assert (whole.parts, batch.parts) == (1, 3)
    (_, one), (_, other) = (made.gradient(made.initial(), each) for each in (whole, batch))
    torch.testing.assert_close(one, other)


def test_one_worker_has_nothing_to_divide():
    ends, _ = train(synchronous_sgd, training(size=1), optimizer=ADAM, steps=3, load_balancing=True)
    assert torch.equal(ends[0], train(synchronous_sgd, training(size=1), optimizer=ADAM, steps=3)[0][0])


def test_batch_size_zero_is_refused_with_load_balancing():
    with pytest.raises(RunError, match="at least 1"):
        seconds(synchronous_sgd, steps=3, batch=0, load_balancing=True)


def test_elastic_training_refuses_load_balancing():
    made = ElasticTraining(classes(), training().rand, 8)
    with pytest.raises(RecipeError, match="--batch"):
        made.divided_batch(0, 0, [5, 3], [0, 0])


def test_steps_that_a_gpu_has_not_finished_are_saved_with_the_latest_time(monkeypatch):
    monkeypatch.setattr(load_balancing, "_STEPS", 2)
    monkeypatch.setattr(load_balancing, "_is_reached", lambda mark: False)
    times = iter([0.0, 5.0, 10.0, 13.0, 20.0, 21.0, 30.0, 39.0])
    node = SimpleNamespace(rank=0, size=2, now=times.__next__)
    balancer = load_balancing.LoadBalancer(node, training(size=2), 4, True, {}, {})
    for _ in range(4):
        balancer.begin_step()
        balancer.end_step()
    assert balancer.own_state()[load_balancing.LOAD]["seconds"].tolist() == [5, 3, 3, 3]
