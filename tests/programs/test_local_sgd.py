from __future__ import annotations

from functools import partial

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core import registry
from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.engines.simulator.simulator import Simulator
from quorate.exchange.exchange import Exchange
from quorate.programs import make_plan
from quorate.programs.common.transfer import Transfer, make_buckets
from quorate.programs.local_sgd import local_sgd
from quorate.programs.local_steps.all_reduce import AllReduceAverager, Fragment
from quorate.programs.local_steps.merges import KeepProgress
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods.adaptive import Adaptive
from quorate.training.sync_periods.every import every
from tests.programs.catalog import assert_same, bound
from tests.programs.recorders import Memory
from tests.tiny import classes, simulate, train, training

MOMENTUM = Optimizer("sgd", {"lr": 0.1, "momentum": 0.9})


@pytest.mark.slow
@pytest.mark.parametrize(("tau", "overlap"), [(1, 0), (3, 0), (100, 0), (1, 1), (3, 1), (3, 3), (2, 5)])
@pytest.mark.parametrize("unequal", [False, True])
def test_agrees_with_a_plain_loop_over_workers(tau, overlap, unequal):
    """Every worker steps on its own. The weighted mean after each tau steps, and after the last, replaces what it had.

    With overlap, it does so some steps later, or when the next mean is computed; steps since then stay.
    """
    made, size, steps = training(size=3, unequal=unequal), 3, 8
    update = MOMENTUM.update(made.layout)
    replicas, states = [made.initial().clone() for _ in range(size)], [{} for _ in range(size)]
    shares = [len(shard) / sum(map(len, made.shards)) for shard in made.shards]
    sent, mean, due = None, None, steps + 1
    for step in range(steps):
        for rank in range(size):
            _, gradient = made.gradient(replicas[rank].clone(), made.batch(rank, step, 4))
            replicas[rank], states[rank] = update(replicas[rank], gradient, states[rank])
        for synchronises in (False, (step + 1) % tau == 0 or step + 1 == steps):
            if sent and (synchronises or step + 1 >= due):
                replicas = [mean + replica - before for replica, before in zip(replicas, sent, strict=True)]
                sent = None
            if synchronises:
                mean = sum(share * replica for share, replica in zip(shares, replicas, strict=True))
                sent, due = [each.clone() for each in replicas], step + 1 + overlap
                if not overlap or step + 1 == steps:
                    replicas, sent = [mean.clone() for _ in range(size)], None
    fresh, period = training(size=3, unequal=unequal), partial(every, tau=tau)
    more = {"overlap": overlap} if overlap else {}
    ends, _ = train(local_sgd, fresh, optimizer=MOMENTUM, period=period, steps=steps, batch=4, **more)
    torch.testing.assert_close(ends[0], replicas[0])


@pytest.mark.integration
@given(tau=st.integers(1, 12), steps=st.integers(1, 12))
@settings(deadline=None, max_examples=10)
def test_synchronises_at_the_end_of_each_period_and_of_the_run(tau, steps):
    made = training(size=2)
    _, trace = train(local_sgd, made, optimizer=MOMENTUM, period=partial(every, tau=tau), steps=steps, batch=4)
    synchronisations = -(-steps // tau)
    assert trace.ring == [synchronisations * 4 * made.layout.numel, synchronisations * 2]


@pytest.mark.slow
@pytest.mark.parametrize("step", range(1, 8))
@pytest.mark.parametrize("codec", ["identity", "top_k"])
def test_checkpoint_includes_an_average_in_flight(step, codec):
    exchange = Exchange(codec=registry.build("codec", {"name": codec}))
    more = {"optimizer": MOMENTUM, "period": partial(every, tau=3), "overlap": 2, "exchange": exchange}
    whole = Memory()
    ends = simulate(bound("local_sgd", training(size=3), **more), 3, recorder=whole)
    assert_same(simulate(bound("local_sgd", training(size=3), **more), 3, recorder=Memory(whole, step)), ends)
    assert_same(simulate(bound("local_sgd", training(size=3), **more), 3), ends)  # nothing is saved


def test_a_checkpoint_without_overlap_holds_no_more_than_it_needs():
    exchange, kept = Exchange(codec=registry.build("codec", {"name": "top_k"})), Memory()
    simulate(
        bound("local_sgd", training(size=2), optimizer=MOMENTUM, period=partial(every, tau=2), exchange=exchange),
        2,
        recorder=kept,
    )
    shared, own = kept.kept[0, 4]
    assert {name.split(".")[0] for name in shared} == {"average"}
    assert {name.split(".")[0] for name in own} <= {"parameters", "optimizer", "exchange"}


def test_a_running_variance_that_shrinks_while_the_average_travels_stays_positive():
    made = training(classes(lambda: torch.nn.Sequential(torch.nn.Linear(6, 3), torch.nn.BatchNorm1d(3))), size=2)
    first, buffers = made.layout.numel - made.layout.buffers, made.layout.buffers
    initial = torch.zeros(made.layout.numel)

    async def program(node):
        transfer = Transfer(make_buckets(node, Exchange(), initial), {})
        whole = Fragment(slice(0, len(initial)), transfer, made.rand)
        sent = torch.full_like(initial, 4.0 * node.rank)
        averager = AllReduceAverager(node, [whole], sent, initial, buffers, KeepProgress(), overlaps=True)
        averager.send(0, 1)
        averager.local = torch.full_like(initial, 0.5 * node.rank)
        await averager.receive(0, 1, 3)
        return averager.local

    ends = Simulator(2).run(program)
    assert ends[0].tolist() == [2.0] * made.layout.numel
    assert ends[1].tolist() == [2 + 0.5 - 4] * first + [2.0] * buffers


@pytest.mark.parametrize(("overlap", "seconds"), [(0, 21), (1, 19), (3, 15)])
def test_an_average_travels_while_workers_compute(overlap, seconds):
    """Of 12 steps of a second with 3 averages of 3 seconds, all but the last one are hidden behind `overlap` steps."""
    made = training(size=2)
    rate = made.layout.numel * 4 / 3
    cluster = Cluster(seconds_per_sample=0.25, uplink=rate, downlink=rate, latency=0.0)
    settings = {"optimizer": MOMENTUM, "period": partial(every, tau=4), "steps": 12, "batch": 4, "overlap": overlap}
    simulator = Simulator(2, cluster)
    simulator.run(partial(local_sgd, training=made, exchange=Exchange(), **settings))
    assert simulator.clock == pytest.approx(seconds)


@pytest.mark.parametrize(
    ("period", "overlap", "says"),
    [(every, -1, "`overlap` is a number of steps"), (Adaptive(), 1, "`overlap` needs a fixed period")],
)
def test_an_overlap_that_makes_no_sense_is_refused(period, overlap, says):
    with pytest.raises(RecipeError, match=says):
        make_plan(partial(local_sgd, period=period, overlap=overlap), 2)
