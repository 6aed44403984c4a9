from __future__ import annotations

import pytest
import torch

from quorate.core.cluster import Cluster
from quorate.core.errors import RunError
from quorate.core.node import Departed
from quorate.engines.simulator.simulator import Simulator
from quorate.engines.trace import Trace
from quorate.exchange.collectives import ring
from tests.engines.mesh import COLUMNS, ROWS, THREE_OF_FIVE, alone, in_groups
from tests.tiny import line_of, simulate

RATE, LATENCY = 1e6, 0.01
GROUPS = ((0, 3), (1, 2, 5), (4,))


def group_of(node):
    return node.among(next(ranks for ranks in GROUPS if node.rank in ranks))


@pytest.mark.slow
@pytest.mark.parametrize("check_aliasing", [False, True])
@pytest.mark.parametrize(("size", "dimensions"), [(4, (ROWS, COLUMNS)), (5, (THREE_OF_FIVE,))])
@pytest.mark.usefixtures("shared_tensors")
def test_members_get_the_bits_of_a_run_of_their_group_alone(size, dimensions, check_aliasing):
    found = simulate(in_groups(*dimensions), size, check_aliasing=check_aliasing)
    for one, other in zip(found, alone(size, *dimensions), strict=True):
        assert all(torch.equal(a, b) for a, b in zip(one, other, strict=True))


@pytest.mark.parametrize("transport", ["ideal", "gloo"])
def test_a_group_s_calls_take_as_long_as_if_there_were_no_others(transport):
    cluster = Cluster(uplink=RATE, downlink=RATE, latency=LATENCY, transport=transport)

    async def program(node):
        group, ends = group_of(node) if node.size == 6 else node, []
        for size in (10 * group.size, 3000 * group.size):
            await group.all_reduce(torch.zeros(size))
            await group.all_gather((torch.zeros(size),))
            await group.all_gather((torch.zeros(size),), (torch.zeros(size),))
            ends.append(node.now())
        return ends

    found = Simulator(6, cluster).run(program)
    for ranks in GROUPS:
        expected = Simulator(len(ranks), cluster).run(program)
        for place, rank in enumerate(ranks):
            assert found[rank] == pytest.approx(expected[place], rel=1e-9)


def test_an_all_reduce_takes_the_time_of_a_ring_and_overlapping_groups_share_the_links():
    cluster = Cluster(uplink=RATE, downlink=RATE, latency=LATENCY / 2)

    async def apart(node):
        await group_of(node).all_reduce(torch.zeros(6000))
        return node.now()

    async def at_once(node):
        row, column = (node.among(next(each for each in groups if node.rank in each)) for groups in (ROWS, COLUMNS))
        both = [row.all_reduce(torch.zeros(6000)), column.all_reduce(torch.zeros(6000))]
        for each in both:
            await each
        return node.now()

    expected = [ring.cost(len(next(g for g in GROUPS if rank in g)), 24_000, LATENCY, RATE) for rank in range(6)]
    assert Simulator(6, cluster).run(apart) == pytest.approx(expected, rel=1e-9)
    halved = ring.cost(2, 24_000, LATENCY, RATE / 2)
    assert Simulator(4, cluster).run(at_once) == pytest.approx([halved] * 4, rel=1e-9)


def test_the_trace_has_a_group_s_bytes_and_busy_time_at_its_members_only():
    trace = Trace(4, transfers=True)

    async def program(node):
        if node.rank in (1, 3):
            group = node.among([3, 1])
            await group.all_reduce(torch.zeros(1000))
            await group.all_gather((torch.zeros(10),), (torch.zeros(10),))

    Simulator(4, Cluster(uplink=1000.0, downlink=1000.0, latency=0.0), trace=trace).run(program)
    assert trace.sent_bytes == trace.received_bytes == [0, 4040, 0, 4040]
    assert trace.all_links() == [(1, 3, 4040, 3), (3, 1, 4040, 3)]
    assert trace.sending_seconds == pytest.approx([0, 4.04, 0, 4.04])
    assert (trace.bytes, {(each.src, each.dst) for each in trace.transfers}) == (8080, {(1, 3), (3, 1)})


async def lacks_a_member(node):
    if node.rank in (1, 2):
        await node.among([1, 2, 3]).all_reduce(torch.zeros(1))  # collective


async def waits_for_a_member(node):
    if node.rank in (1, 2):
        await node.among([1, 2]).recv(1 if node.rank == 1 else None, (torch.zeros(1),))  # message


async def differs(node):
    if node.rank:
        await node.among([3, 1, 2]).all_reduce(torch.zeros(node.rank // 2))  # shapes


def test_errors_name_the_ranks_of_the_whole_run_and_the_group():
    of_group = "of the group of ranks 1, 2"
    for program, error in (
        (lacks_a_member, f"{line_of(lacks_a_member, '# coll')} for rank 3 {of_group}, 3 (step 1)"),
        (waits_for_a_member, "from rank 2 in the group of ranks 1, 2"),
        (waits_for_a_member, "from any rank in the group of ranks 1, 2"),
        (differs, "collective 1 of the group of ranks 3, 1, 2 differs between ranks: rank 2 calls"),
    ):
        with pytest.raises(RunError) as raised:
            simulate(program, 4)
        assert error in str(raised.value)


@pytest.mark.parametrize("crashed", [0, 3])
def test_only_members_get_a_departure_and_by_the_group_s_number(crashed):
    event = {"kind": "crash", "at": 1.0, "ranks": (crashed,)}
    cluster = Cluster(seconds_per_sample=1.0, event=(event,), detection=0.5)

    async def program(node):
        if node.rank == 0:
            return await node.compute(lambda: None, samples=5)
        group = node.among([3, 2, 1])
        found = []
        if node.rank == 3:
            await node.compute(lambda: None, samples=3)
            return await group.send(1, (torch.zeros(1),), 7)
        try:
            if node.rank == 2:
                src, _ = await group.recv(None, (torch.zeros(1),), 7)
                found.append(src)
            else:
                await node.compute(lambda: None, samples=2)
                await group.send(0, (torch.zeros(1),), 8)
        except Departed as departed:
            found.append((departed.rank, str(departed)[:15]))
        return found

    found = Simulator(4, cluster).run(program)
    assert found[1:3] == ([[], [0]] if crashed == 0 else [[(0, "rank 3 has left")]] * 2)


def test_a_partition_holds_up_only_the_collectives_of_groups_that_it_cuts():
    event = {"kind": "cut", "at": 0.0, "ranks": (0, 2), "lasts": 9.0}
    cluster = Cluster(uplink=1000.0, downlink=1000.0, latency=0.0, event=(event,), detection=20.0)

    async def program(node):
        for groups in (COLUMNS, ROWS):  # the columns are the sides of the partition
            await node.among(next(ranks for ranks in groups if node.rank in ranks)).all_reduce(torch.zeros(250))
            node.commit(1, node.now(), {}, {})
        return node.now()

    trace = Trace(4, transfers=True)
    assert Simulator(4, cluster, trace=trace).run(program) == [10.0] * 4
    assert sorted({each.end for each in trace.transfers}) == [1.0, 10.0]


def test_a_message_matches_only_calls_of_its_own_group():
    async def program(node):
        if node.rank == 2:
            return None
        nodes, like = (node, node.among([0, 1]), node.among([1, 0])), (torch.zeros(1),)
        peers = (1 - node.rank, 1 - node.rank, node.rank)
        pairs = enumerate(zip(nodes, peers, strict=True))
        sent = [each.send(peer, (torch.full((1,), float(number)),)) for number, (each, peer) in pairs]
        found = [float((await each.recv(None, like))[1][0]) for each in reversed(nodes)]
        for each in sent:
            await each
        return found

    for transport in ("ideal", "gloo"):
        assert Simulator(3, Cluster(transport=transport)).run(program)[:2] == [[2.0, 1.0, 0.0]] * 2
