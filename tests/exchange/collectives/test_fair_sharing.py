from __future__ import annotations

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.cluster import Cluster, Exceptional
from quorate.exchange.collectives.common.fair_sharing import Kind, Transfer, makespan
from tests.tiny import simulate

KINDS = st.lists(st.tuples(st.integers(1, 3), st.integers(1, 20), st.integers(1, 20)), min_size=1, max_size=3)


@pytest.mark.integration
@settings(max_examples=25, deadline=None)
@given(KINDS, st.data())
def test_transfers_take_as_long_as_on_the_simulator(kinds, data):
    kinds = [Kind(*each) for each in kinds]
    keys = [Transfer(src, dst, number) for src in range(len(kinds)) for dst in range(len(kinds)) for number in (0, 1)]
    sizes = {key: data.draw(st.integers(0, 5)) for key in keys}
    of = [number for number, kind in enumerate(kinds) for _ in range(kind.workers)]
    links = [Exceptional(ranks=(r,), uplink=kinds[k].up, downlink=kinds[k].down) for r, k in enumerate(of)]

    async def program(node):
        calls = []
        for key, size in sizes.items():
            message = (torch.zeros(size, dtype=torch.uint8),)
            for other in (rank for rank in range(node.size) if rank != node.rank and size):
                if (of[node.rank], of[other]) == (key.src, key.dst):
                    calls.append(node.send(other, message))
                if (of[other], of[node.rank]) == (key.src, key.dst):
                    calls.append(node.recv(other, message))
        for each in calls:
            await each
        return node.now()

    seconds = max(simulate(program, len(of), Cluster(latency=0.0, node=tuple(links))))
    assert makespan(kinds, sizes) == pytest.approx(seconds)
