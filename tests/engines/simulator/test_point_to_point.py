from __future__ import annotations

import pytest
import torch

from quorate.core.cluster import Cluster
from quorate.core.errors import RunError
from quorate.core.messages import Ragged
from quorate.engines.simulator.network import GLOO
from quorate.engines.simulator.simulator import Simulator
from quorate.engines.trace import Trace
from tests.tiny import simulate


def test_a_small_message_does_not_overtake_a_large_one_to_the_same_worker():
    async def program(node):
        like = [(torch.zeros(1000),), (torch.zeros(1),)]
        if node.rank == 0:
            sent = [node.send(1, message) for message in like]
            return [await each for each in sent]
        return [len((await node.recv(0, each))[1][0]) for each in like]

    assert Simulator(2, Cluster(uplink=1000.0, latency=0.5)).run(program)[1] == [1000, 1]


def test_messages_that_arrive_before_their_receive_are_kept_by_sender():
    async def program(node):
        if node.rank > 0:
            await node.send(0, (torch.tensor([float(node.rank)]),))
            return None
        await node.compute(lambda: None, samples=10**6)
        return [float((await node.recv(src, (torch.zeros(1),)))[1][0]) for src in (2, 1)]

    assert Simulator(3).run(program)[0] == [2.0, 1.0]


@pytest.mark.parametrize("check_aliasing", [False, True])
@pytest.mark.usefixtures("shared_tensors")
def test_a_ragged_message_may_have_any_number_of_rows_and_costs_its_own_bytes(check_aliasing):
    like = Ragged((torch.zeros(0, 3), torch.zeros(0, dtype=torch.int64)))

    async def program(node):
        if node.rank == 0:
            for rows in (0, 5, 2):
                await node.send(1, Ragged((torch.ones(rows, 3), torch.arange(rows))), 4)
            return None
        return [[len(each) for each in (await node.recv(0, like, 4))[1]] for _ in range(3)]

    trace = Trace(2)
    assert Simulator(2, check_aliasing=check_aliasing, trace=trace).run(program)[1] == [[0, 0], [5, 5], [2, 2]]
    assert trace.links == {(0, 1): [7 * (12 + 8), 3]}


@pytest.mark.parametrize(
    "sent", [(torch.ones(1, 3),), Ragged((torch.ones(1, 4),)), Ragged((torch.ones(1, 3).double(),))]
)
def test_a_message_of_other_columns_than_expected_is_refused(sent):
    async def program(node):
        if node.rank == 0:
            await node.send(1, sent, 4)
        else:
            await node.recv(0, Ragged((torch.zeros(0, 3),)), 4)

    with pytest.raises(RunError, match=r"expected float32\[\*, 3\] from rank 0"):
        Simulator(2).run(program)


TEMPLATE = (torch.zeros(2),)
RENDEZVOUS = Cluster(uplink=1e12, downlink=1e12, latency=0.5, seconds_per_sample=1.0, transport="gloo")
"""One second between two workers; bytes take no time."""


def arrival_times(program):
    """Return when rank 0 has its messages."""
    arrivals = []

    async def timed(node):
        await program(node, arrivals)

    simulate(timed, 3, RENDEZVOUS)
    return [round(each, 2) for each in arrivals]


async def receives(node, arrivals, *sources):
    for every in [node.recv(src, TEMPLATE) for src in sources]:
        await every
        arrivals.append(node.now())


def test_an_early_request_costs_nothing():
    async def program(node, arrivals):
        if node.rank == 0:
            await receives(node, arrivals, 1)
        if node.rank == 1:
            await node.compute(lambda: None, samples=5)
            await node.send(0, TEMPLATE)

    assert arrival_times(program) == [6.0]


def test_a_request_at_the_time_of_the_send_costs_a_latency():
    async def program(node, arrivals):
        if node.rank == 0:
            await receives(node, arrivals, 1)
        if node.rank == 1:
            await node.send(0, TEMPLATE)

    assert arrival_times(program) == [2.0]


def test_a_message_waits_for_a_late_request():
    async def program(node, arrivals):
        if node.rank == 0:
            await node.compute(lambda: None, samples=5)
            await receives(node, arrivals, 1)
        if node.rank == 1:
            await node.send(0, TEMPLATE)

    assert arrival_times(program) == [7.0]


@pytest.mark.parametrize("late", [0, 5])
def test_a_receiver_from_any_rank_requests_a_message_once_it_is_announced(late):
    async def program(node, arrivals):
        if node.rank == 0:
            await node.compute(lambda: None, samples=late)
            await receives(node, arrivals, None, None)
        else:
            await node.compute(lambda: None, samples=4 * node.rank - 4)
            await node.send(0, TEMPLATE)

    assert arrival_times(program) == ([3.0, 7.0] if late == 0 else [7.0, 7.0])


def test_several_messages_are_requested_at_once():
    async def program(node, arrivals):
        if node.rank == 0:
            await receives(node, arrivals, 1, 1, 1)
        if node.rank == 1:
            for every in [node.send(0, TEMPLATE) for _ in range(3)]:
                await every

    assert arrival_times(program) == [round(2 + turn * GLOO.overhead, 2) for turn in range(3)]
