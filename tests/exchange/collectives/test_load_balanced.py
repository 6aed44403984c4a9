from __future__ import annotations

from functools import partial

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy.optimize import linprog

from quorate.core import registry
from quorate.core.cluster import Cluster, Exceptional
from quorate.core.errors import QuorateError, RecipeError
from quorate.engines.trace import Trace
from quorate.exchange.collectives.common import streamed as streamed_module
from quorate.exchange.collectives.common.link_shares import Links, least_time, plan, plan_shares
from quorate.exchange.collectives.load_balanced import load_balanced
from quorate.exchange.collectives.load_balanced import seconds as predicted
from quorate.exchange.collectives.naive import naive
from quorate.exchange.collectives.ring import ring
from quorate.runs.recipe.recipe import load
from tests.commands import call, write_recipe
from tests.tiny import FREE, randn, simulate

MBIT = 125e3  # bytes per second
D = 100_000
HOMES = ([1000] * 2 + [20] * 6, [1000] * 2 + [100] * 6)
RATES = st.lists(st.tuples(*[st.sampled_from([5, 20, 50, 100, 1000])] * 2), min_size=2, max_size=8)


def links(up, down, latency=0.0):
    """Describe machines by their links in Mbit/s."""
    rates = enumerate(zip(up, down, strict=True))
    nodes = (Exceptional(ranks=(rank,), uplink=u * MBIT, downlink=d * MBIT) for rank, (u, d) in rates)
    return Cluster(seconds_per_sample=0.0, latency=latency, node=tuple(nodes))


def took(collective, cluster, n, d=D):
    async def program(node):
        await collective(node, torch.zeros(d))
        return node.now()

    return max(simulate(program, n, cluster))


@pytest.mark.integration
def test_two_servers_and_six_homes_take_the_time_of_the_linear_program():
    cluster = links(*HOMES)
    seconds = took(partial(load_balanced, cluster=cluster), cluster, 8)
    bound, _ = least_time(*([each * MBIT / (4 * D) for each in way] for way in HOMES))
    assert bound <= seconds <= 1.02 * bound
    assert took(ring, cluster, 8) >= 1.7 * seconds


@pytest.mark.slow
@settings(max_examples=15, deadline=None)
@given(RATES, st.sampled_from([0.0, 1e-3, 30e-3]))
def test_it_is_never_slower_than_a_ring(rates, latency):
    cluster, n = links(*zip(*rates, strict=True), latency), len(rates)
    seconds = took(partial(load_balanced, cluster=cluster), cluster, n, 20_000)
    assert seconds <= took(ring, cluster, n, 20_000) * (1 + 1e-9)
    assert plan(cluster, range(n), 80_000).shares is None or seconds <= 1.1 * predicted(cluster, n, 80_000)


@pytest.mark.integration
@settings(max_examples=50, deadline=None)
@given(RATES)
def test_the_closed_form_solves_the_linear_program(rates):
    n, (up, down) = len(rates), zip(*rates, strict=True)
    least, shares = least_time(up, down)
    rows = [[(n - 2) * (rank == each) for each in range(n)] + [-min(rates[rank])] for rank in range(n)]
    found = linprog([0] * n + [1], rows, [-1] * n, [[1] * n + [0]], [1], method="highs")
    assert least == pytest.approx(found.fun)
    assert sum(shares) == pytest.approx(1)
    assert min(shares) >= 0
    assert all(1 + (n - 2) * share <= least * min(pair) * (1 + 1e-9) for share, pair in zip(shares, rates, strict=True))


@pytest.mark.integration
@settings(max_examples=30, deadline=None)
@given(
    st.lists(st.integers(0, 5), min_size=2, max_size=5).filter(any),
    st.integers(0, 40),
    st.integers(1, 8),
    st.sampled_from([0.0, 1.0]),
)
def test_shares_and_pieces_change_no_bit_even_if_some_are_empty(parts, d, pieces, seconds):
    shares, n = [part / sum(parts) for part in parts], len(parts)
    assert sum(streamed_module.sizes(shares, d)) == d
    assert min(streamed_module.sizes(shares, d)) >= 0
    streamed = partial(streamed_module.load_balanced, shares=shares, pieces=pieces, seconds=seconds)
    found = simulate(lambda node: streamed(node, randn(d, seed=node.rank), 0.3), n, check_aliasing=True)
    whole = simulate(lambda node: naive(node, randn(d, seed=node.rank), 0.3), n, FREE)
    assert all(torch.equal(each, whole[0]) for each in found)


def test_a_group_uses_the_links_of_its_members():
    cluster = links(*HOMES)
    members = [7, 0, 3, 5]

    async def program(node):
        if node.rank not in members:
            return None
        total = await load_balanced(node.among(members), torch.full((D,), float(node.rank)), cluster=cluster)
        return float(total[0]), float(total[-1]), node.now()

    found = [each for each in simulate(program, 8, cluster) if each]
    assert {each[:2] for each in found} == {(15.0, 15.0)}
    assert max(each[2] for each in found) <= 1.1 * plan(cluster, members, 4 * D).seconds
    assert plan(cluster, members, 4 * D).shares[1] > 0.9


@pytest.mark.slow
def test_a_recipe_s_collective_gets_the_described_links_and_check_predicts_its_time(monkeypatch, capsys, tmp_path):
    servers = {"ranks": [0, 1], "uplink": "1 Gbit/s", "downlink": "1 Gbit/s"}
    homes = {"uplink": "20 Mbit/s", "downlink": "100 Mbit/s", "latency": 0, "node": [servers]}
    path = write_recipe(tmp_path, {"collective": {"name": "load_balanced"}, "cluster": homes, "workers": 8})
    recipe = load(path)
    described = partial(load_balanced, cluster=links(*HOMES))
    assert took(recipe.exchange.collective, recipe.cluster, 8) == took(described, links(*HOMES), 8)
    assert call(monkeypatch, "check", path, "--details") == 0
    rows = [" ".join(line.split()) for line in capsys.readouterr().out.splitlines()]
    # 10 MB in 32 pieces, and the last piece's sum: 4 s * 33 / 32
    assert next(row for row in rows if row.startswith("load_balanced (used)")).endswith(" 4.12 s")
    assert next(row for row in rows if row.startswith("ring ")).endswith(" 7.00 s")


def test_cluster_argument_cannot_be_set_in_a_recipe():
    with pytest.raises(RecipeError, match="unknown setting `cluster` of `load_balanced`"):
        registry.build("collective", {"name": "load_balanced", "cluster": 1}, {"cluster": None})


def list_loads(shares, senders):
    """Return what each worker sends of a tensor of size 1: its own terms, and its sums to the other senders."""
    return [
        (1 - share) + (senders - 1) * share if rank < senders else senders * share for rank, share in enumerate(shares)
    ]


def solve(rates, closed, senders, timed):
    """Return the shares and the time that minimise the time of the `timed` workers."""
    n = len(rates)
    idle, busy = list_loads([0] * n, senders), list_loads([1] * n, senders)
    rows = [[(busy[rank] - idle[rank]) * (rank == each) for each in range(n)] + [-rates[rank]] for rank in timed]
    bounds = [(0, rank not in closed) for rank in range(n)] + [(0, None)]
    *shares, seconds = linprog([0] * n + [1], rows, [-idle[rank] for rank in timed], [[1] * n + [0]], [1], bounds).x
    return shares, seconds


@pytest.mark.integration
@settings(max_examples=100, deadline=None)
@given(st.lists(st.sampled_from([5, 20, 50, 100, 1000]), min_size=2, max_size=9), st.data())
def test_closed_and_auxiliary_workers_get_shares_as_good_as_those_of_hivemind_s_program(rates, data):
    n = len(rates)
    senders = data.draw(st.integers(1, n))
    closed = data.draw(st.sets(st.integers(0, senders - 1))) - {0}

    def take(shares):
        return max(load / rate for load, rate in zip(list_loads(shares, senders), rates, strict=True))

    least, shares = least_time(rates, rates, closed, senders)
    assert sum(shares) == pytest.approx(1)
    assert min(shares) >= 0
    assert not any(shares[rank] for rank in closed)
    assert least == pytest.approx(take(shares)) == pytest.approx(solve(rates, closed, senders, range(n))[1])
    # hivemind ignores the links of closed peers, and takes an auxiliary peer for one that has a tensor.
    theirs, _ = solve(rates, closed, n, sorted(set(range(n)) - closed))
    assert least <= take(theirs) + 1e-9
    assert senders < n or least == pytest.approx(take(theirs))


def test_closed_workers_exchange_nothing_and_auxiliary_ones_only_their_shares():
    cluster = links(*[[20, 10, 10, 10, 30]] * 2)
    trace = Trace(5)
    collective = partial(load_balanced, cluster=cluster, closed=(1, 2), senders=4)
    found = simulate(lambda node: collective(node, randn(999, seed=node.rank)), 5, trace=trace, check_aliasing=True)
    assert all(torch.equal(each, sum(randn(999, seed=rank) for rank in range(4))) for each in found[:4])
    assert not {(1, 2), (2, 1)} & set(trace.links)
    assert trace.sent_bytes[1] == trace.received_bytes[1] == 4 * 999
    assert trace.sent_bytes[4] == trace.received_bytes[4] == 4 * trace.links[1, 4][0]


def test_a_group_of_closed_workers_is_refused():
    async def program(node):
        if node.rank:
            await load_balanced(node.among([1, 2]), torch.zeros(4), closed=(1, 2))

    with pytest.raises(QuorateError, match="all are `closed`"):
        simulate(program, 3)


def test_small_shares_are_dropped_if_their_messages_cost_more_than_they_save():
    one_fast = Links((62.5 * MBIT, *[5 * MBIT] * 16), start=0.05)
    assert plan_shares(one_fast, 1e6).shares == (1, *[0] * 16)
    assert plan_shares(one_fast, 1e8).shares == least_time(one_fast.rates, one_fast.rates)[1]


def test_equal_links_need_no_pieces():
    assert plan_shares(Links((MBIT,) * 8, start=0.01), 1e6).pieces == 1


def test_messages_are_spread_over_the_given_time():
    paced = partial(streamed_module.load_balanced, shares=[0.5, 0.25, 0.25], pieces=20, seconds=3.0)
    assert took(paced, FREE, 3, 8000) == pytest.approx(3.0, rel=0.1)
