from __future__ import annotations

from functools import partial
from math import inf

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.core.messages import Visibility
from quorate.exchange.aggregators import needs
from quorate.exchange.exchange import Exchange
from quorate.programs import make_plan
from quorate.programs.parameter_server import parameter_server, server_ranks, shard_ranges
from quorate.programs.synchronous_sgd import synchronous_sgd
from quorate.training.optimizer import Optimizer
from tests.programs.catalog import assert_same
from tests.programs.recorders import Memory
from tests.programs.staleness import STEADY, Noted
from tests.tiny import classes, simulate, train, training

ADAM = Optimizer("adam", {"lr": 0.01})
SGD = Optimizer("sgd", {"lr": 0.1})


def run(size, *, servers=1, colocated=True, memory=None, cluster=STEADY, steps=11, check_aliasing=False, **more):
    made = more.pop("made", None) or training(size=size if colocated else size - servers)
    given = {"optimizer": SGD, "steps": steps, "batch": 4, "servers": servers, "colocated": colocated} | more
    given |= {"barrier": (memory or Noted()).every or steps}
    program = partial(parameter_server, training=made, exchange=more.pop("exchange", Exchange()), **given)
    return simulate(program, size, cluster, recorder=memory or Noted(), check_aliasing=check_aliasing)


@pytest.mark.integration
def test_ends_where_synchronous_sgd_ends():
    for size in (1, 2, 5):
        server, peers = (
            train(program, training(size=size, unequal=True), optimizer=ADAM, steps=6, batch=4)[0]
            for program in (parameter_server, synchronous_sgd)
        )
        torch.testing.assert_close(server[0], peers[0])


@pytest.mark.integration
@pytest.mark.parametrize("servers", [1, 2, 3])
def test_more_servers_and_servers_of_their_own_end_with_the_same_bits(servers):
    alone = run(4, made=training(size=4))[0]
    assert_same(run(4, servers=servers, made=training(size=4)), [alone] * 4)
    ends = run(4 + servers, servers=servers, colocated=False, made=training(size=4))
    assert_same(ends, [alone] * (4 + servers))


def test_all_messages_pass_the_server():
    made = training(size=4)
    _, trace = train(parameter_server, made, optimizer=ADAM, steps=6, batch=4)
    sent = [6 * (4 * made.layout.numel + 8), 6]  # 8: the clock
    assert trace.links == {pair: sent for rank in (1, 2, 3) for pair in ((0, rank), (rank, 0))}
    assert trace.ring == [0, 0]


def test_only_the_server_holds_the_optimizer_s_state():
    memory = Memory()
    train(parameter_server, training(size=3), optimizer=ADAM, steps=2, batch=4, simulator={"recorder": memory})
    assert {key.split(".")[0] for key in memory.kept[0, 2][1]} == {"optimizer"}
    assert memory.kept[1, 2][1] == memory.kept[2, 2][1] == {}


def test_an_update_of_an_asynchronous_worker_is_applied_when_it_arrives():
    """Two workers of which one is twice as fast: the order of pushes is known, and so is every read."""
    made = training(classes(dtype=torch.float64, model=lambda: torch.nn.Linear(6, 3).double()), 2)
    cluster = Cluster(seconds_per_sample=1e-3, latency=1e-9, node=[{"ranks": (1,), "seconds_per_sample": 2.1e-3}])
    x = made.initial().clone()
    read, done = [x, x], [0, 0]
    for rank in (0, 0, 1, 0, 0, 1, 1, 1):  # pushes at 4, 8, 8.4, 12, 16, 16.8, ... ms
        x = x - 0.1 / 2 * made.gradient(read[rank].clone(), made.batch(rank, done[rank], 4))[1]
        read[rank], done[rank] = x, done[rank] + 1
    ends = run(2, made=made, cluster=cluster, staleness=inf, steps=4, memory=Noted(every=0))
    torch.testing.assert_close(ends[0], x, rtol=1e-12, atol=1e-13)


@pytest.mark.slow
@settings(max_examples=40)
@given(
    seed=st.integers(0, 10**6),
    size=st.integers(2, 5),
    servers=st.integers(1, 2),
    colocated=st.booleans(),
    staleness=st.sampled_from([0, 1, 2, 3, 7, inf]),
    sigma=st.floats(0.1, 3),
)
def test_no_read_is_older_than_the_bound(seed, size, servers, colocated, staleness, sigma):
    """Under random delays of computing, and links of random latency."""
    speeds = {"name": "lognormal", "median": 1e-3, "sigma": sigma, "drawn": "step"}
    cluster = Cluster(seconds_per_sample=speeds, latency=1e-4)
    made, noted = training(size=size, seed=seed), Noted()
    total = size if colocated else size + servers
    ends = run(
        total, servers=servers, colocated=colocated, staleness=staleness, made=made, cluster=cluster, memory=noted
    )
    assert_same(ends, [ends[0]] * total)
    assert len(noted.staleness) == size * 11
    assert max(noted.staleness.values()) <= staleness
    assert all(noted.staleness[rank, step] == 0 for rank in range(size) for step in (5, 10, 11))


@pytest.mark.integration
@pytest.mark.parametrize("staleness", [1, 3, inf])
def test_fast_worker_reaches_the_staleness_bound(staleness):
    noted = Noted(every=0)
    cluster = Cluster(seconds_per_sample=1e-3, latency=1e-6, node=[{"ranks": (2,), "seconds_per_sample": 4e-3}])
    run(3, staleness=staleness, cluster=cluster, memory=noted, steps=20)
    assert max(noted.staleness.values()) == (15 if staleness == inf else staleness)
    assert noted.when[1, 19] < noted.when[2, 19]


@pytest.mark.slow
@pytest.mark.parametrize("step", [5, 10])
@pytest.mark.parametrize("colocated", [True, False])
@pytest.mark.parametrize("staleness", [0, 2, inf])
@pytest.mark.parametrize("optimizer", [ADAM, SGD])
def test_a_run_is_resumed_from_a_checkpoint(step, colocated, staleness, optimizer):
    chosen = {"servers": 2, "colocated": colocated, "staleness": staleness, "optimizer": optimizer}
    whole = Noted()
    ends = run(5, memory=whole, **chosen)
    rest = Noted(whole, step)
    for key in [key for key in whole.kept if key[0] >= 3 and not colocated]:
        whole.kept[key][0].update(whole.kept[0, key[1]][0])  # shared state comes from rank 0
    assert_same(run(5, memory=rest, **chosen), ends)
    assert min(done for _, done in rest.losses) == step + 1


@pytest.mark.slow
@pytest.mark.parametrize("staleness", [0, 2, inf])
@pytest.mark.parametrize("colocated", [True, False])
@pytest.mark.usefixtures("shared_tensors")
def test_gives_the_same_bits_with_aliasing_checks(staleness, colocated):
    chosen = {"servers": 2, "colocated": colocated, "staleness": staleness, "optimizer": ADAM}
    assert_same(run(5, check_aliasing=True, **chosen), run(5, **chosen))


@pytest.mark.integration
def test_backup_workers_are_not_waited_for():
    slow = Cluster(seconds_per_sample=1e-3, latency=1e-6, node=[{"ranks": (3,), "seconds_per_sample": 1.0}])
    all_of_them, first_three = Noted(every=0), Noted(every=0)
    run(4, cluster=slow, memory=all_of_them)
    ends = run(4, cluster=slow, memory=first_three, backup=1)
    assert_same(ends, [ends[0]] * 4)
    assert all_of_them.when[0, 10] == pytest.approx(40, rel=0.01)
    assert first_three.when[0, 10] == pytest.approx(0.04, rel=0.01)
    assert first_three.when[0, 11] < 13  # for the last step, all are waited for
    assert set(first_three.kept) == {(rank, step) for rank in range(4) for step in range(1, 12)}


@pytest.mark.slow
@settings(max_examples=15)
@given(seed=st.integers(0, 10**6), size=st.integers(2, 5), servers=st.integers(2, 5), sigma=st.floats(0.01, 2))
def test_several_servers_never_wait_for_one_another_when_each_leaves_out_another_gradient(seed, size, servers, sigma):
    speeds = {"name": "lognormal", "median": 1e-3, "sigma": sigma, "drawn": "step"}
    noted, servers = Noted(), min(servers, size)
    cluster = Cluster(seconds_per_sample=speeds, latency=1e-3)
    ends = run(size, servers=servers, backup=1, made=training(size=size, seed=seed), cluster=cluster, memory=noted)
    assert_same(ends, [ends[0]] * size)
    for step in (5, 10, 11):  # at checkpoints and at the end, all have the same parameters
        committed = [noted.kept[rank, step][0]["parameters"] for rank in range(size)]
        assert_same(committed, [committed[0]] * size)


def test_a_round_without_the_last_gradient_is_the_mean_of_the_others():
    made = training(classes(dtype=torch.float64, model=lambda: torch.nn.Linear(6, 3).double()), 3)
    cluster = Cluster(seconds_per_sample=1e-3, latency=1e-9, node=[{"ranks": (2,), "seconds_per_sample": 1.0}])
    x = made.initial().clone()
    gradients = [made.gradient(x.clone(), made.batch(rank, 0, 4))[1] for rank in (0, 1)]
    noted = Noted(every=0)
    run(3, made=made, cluster=cluster, memory=noted, backup=1)
    expected = x - 0.1 * (14 * gradients[0] + 13 * gradients[1]) / 27  # the samples that the two workers hold
    torch.testing.assert_close(noted.kept[0, 1][0]["parameters"], expected, rtol=1e-12, atol=1e-13)


@pytest.mark.parametrize(("d", "servers"), [(10, 1), (10, 3), (3, 4), (1 << 20, 7)])
def test_ranges_are_balanced_and_leave_no_gap(d, servers):
    parts = shard_ranges(d, servers)
    assert [a for a, _ in parts] == [0, *[b for _, b in parts[:-1]]]
    assert parts[-1][1] == d
    assert max(b - a for a, b in parts) - min(b - a for a, b in parts) <= 1


def test_servers_are_the_first_ranks_or_the_last_ones():
    assert (server_ranks(5, 2, True), server_ranks(5, 2, False)) == ([0, 1], [3, 4])


@needs(Visibility.INDIVIDUAL)
def compares(updates, weights=None):
    """Compare the updates of a round."""


@pytest.mark.parametrize(
    ("given_ones", "says"),
    [
        ({"servers": 4, "colocated": False}, "4 servers of 4 ranks leave no rank to train\nhint: servers = 1"),
        ({"servers": 5}, "5 servers of 4 ranks leave no rank to train"),
        ({"servers": 0}, "at least one server, got servers = 0\nhint: servers = 1"),
        ({"staleness": 1.5}, "a whole number, or inf; got 1.5\nhint: staleness = 3"),
        ({"backup": 4}, "got staleness = 0 and 4 trainers\nhint: backup = 1"),
        ({"backup": 1, "staleness": 2}, "got staleness = 2 and 4 trainers\nhint: backup = 0"),
        ({"servers": 2, "optimizer": Optimizer("adafactor")}, "needs whole layers, but several servers hold ranges"),
        ({"staleness": inf, "exchange": Exchange(aggregator=compares)}, "`compares` compares the updates of a round"),
    ],
)
def test_invalid_settings_are_refused(given_ones, says):
    given = {"optimizer": SGD, "servers": 1, "colocated": True, "staleness": 0, "backup": 0} | given_ones
    exchange = given.pop("exchange", None)
    with pytest.raises(RecipeError) as error:
        make_plan(partial(parameter_server, **given), 4, exchange=exchange)
    assert says in str(error.value)


def test_the_plan_shows_servers_and_staleness():
    given = {"optimizer": SGD, "servers": 2, "colocated": False, "staleness": 3, "backup": 0}
    plan = make_plan(partial(parameter_server, **given), 6)
    assert (plan.trainers, plan.may_leave, plan.uses_point_to_point) == (4, {1, 2, 3}, True)
    assert dict(plan.summary) == {
        "servers": "2, on dedicated ranks",
        "staleness": "3: workers are at most 3 steps apart",
    }
