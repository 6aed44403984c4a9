from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.engines.trace import Trace
from quorate.exchange.collectives.common.halves import all_gather, gather, reduce_scatter
from quorate.exchange.collectives.naive import naive
from tests.tiny import randn, simulate

SIZES = st.lists(st.integers(0, 5), min_size=1, max_size=5).filter(any)


@pytest.mark.integration
@settings(max_examples=20, deadline=None)
@given(SIZES)
def test_both_halves_together_give_the_bits_of_an_all_reduce(sizes):
    n, d = len(sizes), sum(sizes)

    async def halves(node):
        share = await reduce_scatter(node, randn(d, seed=node.rank), sizes, 1 / n)
        assert len(share) == sizes[node.rank]
        return await all_gather(node, share, sizes)

    whole = simulate(lambda node: naive(node, randn(d, seed=node.rank), 1 / n), n)
    assert all(torch.equal(one, whole[0]) for one in simulate(halves, n, check_aliasing=True))


@settings(max_examples=10, deadline=None)
@given(SIZES, st.data())
def test_one_worker_gathers_all_shares(sizes, data):
    root = data.draw(st.integers(0, len(sizes) - 1))
    pieces = randn(sum(sizes)).split(sizes)
    found = simulate(lambda node: gather(node, pieces[node.rank], sizes, root), len(sizes))
    assert [each is None for each in found] == [rank != root for rank in range(len(sizes))]
    assert torch.equal(found[root], randn(sum(sizes)))


def test_reduce_scatter_and_all_gather_send_the_expected_bytes():
    trace = Trace(4)
    simulate(lambda node: reduce_scatter(node, torch.ones(400), [100] * 4), 4, trace=trace)
    assert trace.bytes == 4 * 300 * 4
    simulate(lambda node: all_gather(node, torch.ones(100), [100] * 4), 4, trace=trace)
    assert trace.bytes == 2 * 4 * 300 * 4
