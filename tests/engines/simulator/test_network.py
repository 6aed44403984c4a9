from __future__ import annotations

from functools import partial
from math import inf

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.cluster import Cluster
from quorate.engines.simulator.network import GLOO, IDEAL, TRANSPORTS, Network
from tests.tiny import simulate


def ends_at(flow, n):
    """Return the nodes that send in a flow, and those that receive: all for None, a group for a set of nodes."""
    if isinstance(flow, tuple):
        return {flow[0]}, {flow[1]}
    nodes = set(range(n)) if flow is None else flow
    return nodes, nodes


def slow_rates(flows, up, down):
    """Progressive filling: raise all rates together, in the smallest steps that saturate a port.

    Args:
        flows: (src, dst) per flow; None is a collective, which goes through every port, a set one of these nodes.
    """
    n = len(up)
    capacity = {("up", k): up[k] for k in range(n)} | {("down", k): down[k] for k in range(n)}
    ends = [ends_at(flow, n) for flow in flows]
    through = [{("up", k) for k in sources} | {("down", k) for k in sinks} for sources, sinks in ends]
    rates, growing = [0.0] * len(flows), set(range(len(flows)))
    while growing:
        room = inf
        for port, limit in capacity.items():
            users = [k for k in growing if port in through[k]]
            if users:
                room = min(room, (limit - sum(rates[k] for k in range(len(flows)) if port in through[k])) / len(users))
        if room == inf:
            return [inf if k in growing else rates[k] for k in range(len(flows))]
        for k in growing:
            rates[k] += room
        full = {
            port
            for port, limit in capacity.items()
            if sum(rates[k] for k in range(len(flows)) if port in through[k]) >= limit * (1 - 1e-12)
        }
        growing = {k for k in growing if not through[k] & full}
    return rates


def slow_ends(transfers, up, down):
    """Advance from one change to the next; transfers are (start, size, flow)."""
    left = {k: float(count) for k, (_, count, _) in enumerate(transfers)}
    ends, now = {}, min(start for start, _, _ in transfers)
    while left:
        active = [k for k in left if transfers[k][0] <= now]
        rates = dict(zip(active, slow_rates([transfers[k][2] for k in active], up, down), strict=True))
        starts = [transfers[k][0] for k in left if k not in rates]
        change = min([now + left[k] / rates[k] for k in active] + starts)
        for k in active:
            if now + left[k] / rates[k] <= change * (1 + 1e-12):
                ends[k] = change
                del left[k]
            else:
                left[k] -= rates[k] * (change - now)
        now = change
    return [ends[k] for k in range(len(transfers))]


def begin(network, flow, count, now, done):
    if not isinstance(flow, tuple):
        network.collective(count, now, done, None if flow is None else sorted(flow))
    else:
        network.transfer(*flow, count, now, done)


def ends_of(transfers, up, down, cuts=()):
    """Drive a network as the simulator does, and return when each transfer ended."""
    network, ends, complete = Network(up, down), {}, []
    network.cut(cuts)
    waiting = sorted(range(len(transfers)), key=lambda k: transfers[k][0])
    now = 0.0
    while len(ends) < len(transfers):
        due = transfers[waiting[0]][0] if waiting else inf
        end = network.next_end(now)
        if end < due:
            now = end
            network.finish(now)
            ends |= dict.fromkeys(complete, now)
            complete.clear()
        else:
            now = due
            while waiting and transfers[waiting[0]][0] == due:
                k = waiting.pop(0)
                _, count, flow = transfers[k]
                begin(network, flow, count, now, partial(complete.append, k))
    assert network.next_end(now) == inf
    return [ends[k] for k in range(len(transfers))]


def rates_of(flows, up, down):
    """Start flows together, and return the rates that the network has given them."""
    network = Network(up, down)
    for flow in flows:
        begin(network, flow, 1e9, 0.0, lambda: None)
    network.next_end(0.0)
    given_rates = {number: each.rate for port in network._at.values() for number, each in port.items()}
    given_rates |= {number: each.rate for number, each in network._collectives.items()}
    return [given_rates[number] for number in sorted(given_rates)]


N = 4
limits = st.lists(st.sampled_from([1.0, 2.0, 3.0, 5.0, 10.0, inf]) | st.floats(0.5, 20), min_size=N, max_size=N)
pairs = st.tuples(st.integers(0, N - 1), st.integers(0, N - 1)).filter(lambda pair: pair[0] != pair[1])
groups = st.frozensets(st.integers(0, N - 1), min_size=1)
some_flows = st.lists(pairs | groups | st.none(), min_size=1, max_size=8)


@pytest.mark.integration
@given(flows=some_flows, up=limits, down=limits)
@settings(deadline=None)
def test_rates_are_those_of_progressive_filling(flows, up, down):
    assert rates_of(flows, up, down) == pytest.approx(slow_rates(flows, up, down), rel=1e-9)


@pytest.mark.integration
@given(flows=some_flows, up=limits, down=limits)
@settings(deadline=None)
def test_no_port_carries_too_much_and_every_flow_has_a_bottleneck(flows, up, down):
    """Max-min fair: at a flow's full port nobody has more than it (Bertsekas and Gallager, section 6.5.2)."""
    rates = rates_of(flows, up, down)
    ports = [(0, k, up[k]) for k in range(N)] + [(1, k, down[k]) for k in range(N)]

    def users(port):
        side, node, _ = port
        return [k for k, flow in enumerate(flows) if node in ends_at(flow, N)[side]]

    load = {port: sum(rates[k] for k in users(port)) for port in ports}
    assert all(load[port] <= port[2] * (1 + 1e-9) for port in ports)
    for k, rate in enumerate(rates):
        mine = [port for port in ports if k in users(port)]
        assert rate == inf or any(
            load[port] >= port[2] * (1 - 1e-9) and rate >= max(rates[j] for j in users(port)) * (1 - 1e-9)
            for port in mine
        )
        assert rate < inf or all(port[2] == inf for port in mine)


transfers_over_time = st.lists(
    st.tuples(st.integers(0, 12).map(lambda k: k / 4), st.integers(0, 60), pairs | groups | st.none()),
    min_size=1,
    max_size=8,
)


@pytest.mark.integration
@given(transfers=transfers_over_time, up=limits, down=limits)
@settings(deadline=None, max_examples=200)
def test_ends_are_those_of_progressive_filling_over_time(transfers, up, down):
    assert ends_of(transfers, up, down) == pytest.approx(slow_ends(transfers, up, down), rel=1e-7, abs=1e-9)


@pytest.mark.integration
@given(transfers=st.lists(st.tuples(st.integers(0, 9), st.integers(0, 60), pairs), min_size=1), up=limits, down=limits)
@settings(deadline=None)
def test_separate_networks_do_not_influence_each_other(transfers, up, down):
    """A second, separate network beside the first leaves the first one's ends as they are, to the bit."""
    beside = [(start + 0.1, count, (src + N, dst + N)) for start, count, (src, dst) in transfers]
    together = ends_of(transfers + beside, up + up, down + down)
    assert together[: len(transfers)] == ends_of(transfers, up + up, down + down)


def test_one_transfer_takes_bytes_over_bandwidth_of_the_narrower_end():
    assert ends_of([(0.0, 12, (0, 1))], [3.0, 9.0], [9.0, 4.0]) == [4.0]
    assert ends_of([(0.0, 12, (0, 1))], [inf, 9.0], [9.0, 4.0]) == [3.0]
    assert ends_of([(2.0, 12, (0, 1))], [inf] * 2, [inf] * 2) == [2.0]


def test_two_into_one_downlink_take_twice_as_long():
    assert ends_of([(0.0, 12, (0, 2)), (0.0, 12, (1, 2))], [4.0] * 3, [4.0] * 3) == [6.0, 6.0]
    assert ends_of([(0.0, 12, (0, 2)), (0.0, 12, (1, 0))], [4.0] * 3, [4.0] * 3) == [3.0, 3.0]


def test_a_transfer_that_ends_leaves_its_share_to_the_others():
    assert ends_of([(0.0, 4, (0, 2)), (0.0, 12, (1, 2))], [4.0] * 3, [4.0] * 3) == [2.0, 4.0]


def test_collective_is_limited_by_the_slowest_port():
    assert ends_of([(0.0, 12, None)], [9.0, 6.0], [9.0, 4.0]) == [3.0]
    assert ends_of([(0.0, 12, None), (0.0, 12, None)], [4.0] * 2, [4.0] * 2) == [6.0, 6.0]
    assert ends_of([(0.0, 12, None), (0.0, 12, (0, 1))], [4.0] * 2, [4.0] * 2) == [6.0, 6.0]


def test_an_empty_transfer_takes_no_time():
    assert ends_of([(1.5, 0, (0, 1)), (1.5, 0, None)], [4.0] * 2, [4.0] * 2) == [1.5, 1.5]


def test_transfers_that_end_together_end_in_the_order_in_which_they_started():
    network, ended = Network([4.0] * 4, [4.0] * 4), []
    for k, flow in enumerate([(2, 3), (0, 1), None, (3, 2)]):
        begin(network, flow, 8, 0.0, lambda k=k: ended.append(k))
    while (end := network.next_end(0.0)) < inf:
        network.finish(end)
    assert ended == [0, 1, 2, 3]


def sides(one, other):
    return frozenset(one), frozenset(other)


def test_a_partition_stops_a_transfer_and_the_others_share_its_rate():
    network = Network([4.0] * 3, [4.0] * 3)
    ended = {}
    for dst in (1, 2):
        network.transfer(0, dst, 12, 0.0, partial(ended.setdefault, dst))
    network.cut([sides({0}, {1})])
    assert network.next_end(0.0) == 3.0
    network.finish(3.0)
    assert network.next_end(3.0) == inf
    network.cut([])
    assert network.next_end(5.0) == 8.0


def test_a_partition_interrupts_transfers_in_both_directions():
    for src, dst in ((0, 1), (1, 0)):
        network = Network([4.0] * 2, [4.0] * 2)
        network.transfer(src, dst, 12, 0.0, lambda: None)
        assert network.next_end(0.0) == 3.0
        network.cut([sides({0}, {1})])
        assert network.next_end(2.0) == inf
        network.cut([])
        assert network.next_end(10.0) == 11.0


def test_a_collective_waits_until_no_link_is_cut():
    network = Network([4.0] * 3, [4.0] * 3)
    network.collective(12, 0.0, lambda: None)
    network.transfer(0, 2, 12, 0.0, lambda: None)
    network.cut([sides({0}, {1})])
    assert network.next_end(0.0) == 3.0
    network.finish(3.0)
    network.cut([])
    assert network.next_end(4.0) == 7.0


@pytest.mark.integration
@given(transfers=transfers_over_time, up=limits, down=limits)
@settings(deadline=None)
def test_a_partition_of_unused_links_changes_no_bit(transfers, up, down):
    alone = [each for each in transfers if each[2] is not None]
    if alone:
        assert ends_of(alone, up, down, [sides({N}, {N + 1})]) == ends_of(alone, up, down)


def test_dropping_a_node_aborts_its_transfers():
    network, ended = Network([4.0] * 3, [4.0] * 3), []
    for src, dst in ((0, 1), (1, 2), (0, 2)):
        network.transfer(src, dst, 8, 0.0, partial(ended.append, (src, dst)))
    assert network.next_end(0.0) == 4.0
    network.drop(1)
    assert network.next_end(2.0) == 3.0
    network.finish(3.0)
    assert ended == [(0, 2)]
    assert network.next_end(3.0) == inf


LINKS = {"uplink": 1e6, "downlink": 1e6, "latency": 5e-3, "seconds_per_sample": 0.0}


def seconds(program, size, transport, **more):
    """Return when the last rank has ended."""
    ended = []

    async def timed(node):
        await program(node)
        ended.append(node.now())

    simulate(timed, size, Cluster(**LINKS | more, transport=transport))
    return max(ended)


async def reduces(node):
    await node.all_reduce(torch.zeros(25_000))


async def sends(node, tag=0, back=False):
    like = (torch.zeros(25_000),)
    coming = node.recv(1 - node.rank, like, tag) if back or node.rank else None
    if back or node.rank == 0:
        await node.send(1 - node.rank, like, tag)
    if coming is not None:
        await coming


def test_an_ideal_message_takes_its_bytes_and_one_latency():
    assert seconds(sends, 2, "ideal") == pytest.approx(0.1 + 0.01)
    assert seconds(reduces, 2, "ideal") == pytest.approx(0.1 + 2 * 0.01)


def test_a_message_by_gloo_has_frames_and_is_requested():
    moves = 0.1 * 1514 / 1448 + GLOO.overhead
    assert seconds(sends, 2, "gloo") == pytest.approx(moves + 2 * 0.01)
    assert seconds(lambda node: sends(node, tag=1), 2, "gloo") == pytest.approx(moves + 0.01)


def test_traffic_in_both_directions_is_slower():
    one, both = seconds(sends, 2, "gloo"), seconds(lambda node: sends(node, back=True), 2, "gloo")
    assert both - one == pytest.approx(0.1 * 1514 / 1448 * (1 / (1 - GLOO.duplex_loss) - 1))
    assert seconds(lambda node: sends(node, back=True), 2, "ideal") == pytest.approx(0.11)


@pytest.mark.parametrize("size", [2, 4])
def test_a_ring_of_gloo_takes_two_latencies_a_hop(size):
    moves = 2 * (size - 1) / size * 0.1 * GLOO.ring_framing + GLOO.overhead
    assert seconds(reduces, size, "gloo") == pytest.approx(moves + (4 * (size - 1) + 1) * 0.01)


def test_a_ring_below_the_eager_limit_takes_one_latency_a_hop():
    async def tiny(node):
        await node.all_reduce(torch.zeros(1))

    assert seconds(tiny, 4, "gloo") == pytest.approx(7 * 0.01, rel=0.02)


def test_a_single_worker_sends_nothing():
    assert IDEAL.ring_latencies(0, 100) == GLOO.ring_latencies(0, 100) == 0
    assert seconds(reduces, 1, "gloo") == 0


def test_all_transports_of_a_cluster_file_exist():
    assert set(TRANSPORTS) == {"ideal", "gloo"}


TWO_SITES = [{"ranks": [0, 1], "uplink": 10.0, "downlink": 10.0, "latency": 0.5}, {"ranks": [2, 3], "downlink": 40.0}]


def taken(program, sites, **cluster):
    """Return the virtual time of a program on links of 100 bytes a second."""

    async def timed(node):
        await program(node)
        return node.now()

    links = Cluster(uplink=100.0, downlink=100.0, latency=0.0, site=sites, **cluster)
    return max(simulate(timed, 4, links))


async def to_the_other_site(node):
    """Two messages of 40 bytes from the first site to the second."""
    if node.rank < 2:
        await node.send(node.rank + 2, (torch.zeros(10),), 1)
    else:
        await node.recv(node.rank - 2, (torch.zeros(10),), 1)


async def within(node):
    await node.send(node.rank ^ 1, (torch.zeros(10),), 1)
    await node.recv(node.rank ^ 1, (torch.zeros(10),), 1)


async def summed(node):
    await node.all_reduce(torch.zeros(10))


async def gathered(node):
    await node.all_gather((torch.zeros(10),), (torch.zeros(10),))


def test_messages_between_sites_share_a_link():
    assert taken(to_the_other_site, TWO_SITES) == pytest.approx(80 / 10 + 0.5)
    assert taken(within, TWO_SITES) == pytest.approx(40 / 100)


@pytest.mark.parametrize(("order", "crossings"), [([[0, 1], [2, 3]], 1), ([[0, 2], [1, 3]], 2)])
def test_ring_time_grows_with_the_number_of_site_crossings(order, crossings):
    sites = [{"ranks": ranks, "uplink": 10.0} for ranks in order]
    assert taken(summed, sites) == pytest.approx(crossings * 60 / 10)


def test_all_to_all_crosses_the_site_link_once_per_pair():
    assert taken(gathered, TWO_SITES) == pytest.approx(4 * 40 / 10 + 0.5)


def test_a_site_without_limits_changes_nothing():
    for program in (to_the_other_site, within, summed, gathered):
        for transport in TRANSPORTS:
            sites = [{"ranks": [0, 2]}]
            alike = taken(program, sites, transport=transport), taken(program, None, transport=transport)
            assert alike[0] == pytest.approx(alike[1])
