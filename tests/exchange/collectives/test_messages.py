"""The number of messages and bytes of each collective is that of its source."""

from __future__ import annotations

import pytest
import torch

from quorate.core import registry
from quorate.core.errors import RunError
from quorate.engines.simulator.simulator import Simulator
from quorate.engines.trace import Trace
from tests.tiny import FREE, simulate


def sent(name, n, entries):
    """Return every rank's messages and bytes."""
    trace, collective = Trace(n), registry.find("collective", name)

    async def program(node):
        await collective(node, torch.zeros(entries))

    Simulator(n, FREE, trace=trace).run(program)
    return list(trace.sent_messages), list(trace.sent_bytes)


@pytest.mark.parametrize("n", [2, 3, 4, 7, 8])
def test_naive_sends_every_tensor_to_every_worker(n):
    assert sent("naive", n, 840) == ([n - 1] * n, [(n - 1) * 3360] * n)


@pytest.mark.parametrize("n", [2, 3, 4, 7, 8])
def test_ring_is_bandwidth_optimal(n):
    assert sent("ring", n, 840) == ([2 * (n - 1)] * n, [2 * (n - 1) * 3360 // n] * n)


@pytest.mark.parametrize("n", [2, 3, 4, 7, 8])
def test_each_edge_of_a_tree_carries_the_tensor_once_in_each_direction(n):
    messages, count = sent("tree", n, 840)
    assert (sum(messages), sum(count)) == (2 * (n - 1), 2 * (n - 1) * 3360)
    assert messages[0] == (n - 1).bit_length()


@pytest.mark.parametrize("n", [2, 4, 8])
def test_halving_and_doubling_sends_a_ring_s_bytes_in_a_tree_s_messages(n):
    messages, count = sent("halving_doubling", n, 840)
    assert messages == [2 * (n.bit_length() - 1)] * n
    assert count == sent("ring", n, 840)[1]


def test_ranks_beyond_a_power_of_two_send_and_receive_one_message():
    messages, count = sent("halving_doubling", 6, 840)
    assert messages == [5, 5, 4, 4, 1, 1]
    assert count == [8400, 8400, 5040, 5040, 3360, 3360]


def test_more_workers_than_entries_send_empty_messages():
    assert sent("ring", 5, 2) == ([8] * 5, [12, 16, 16, 12, 8])


def test_a_second_collective_at_once_is_refused():
    async def program(node, names):
        meetings = [node.spawn(registry.find("collective", name)(node, torch.ones(4), 1.0)) for name in names]
        return [(await each).tolist() for each in meetings]

    with pytest.raises(RunError) as error:
        simulate(lambda node: program(node, ["ring", "tree"]), 3)
    assert "starts a second collective while one is running, but `tree` can't overlap" in str(error.value)
    assert str(error.value).endswith('hint: name = "backend" in [collective]')
    assert simulate(lambda node: program(node, ["ring"]), 3) == [[[3.0] * 4]] * 3
