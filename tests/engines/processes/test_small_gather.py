from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch
import torch.distributed as dist

from quorate.engines.processes.small_gather import SmallGather, list_rounds


@pytest.mark.integration
@pytest.mark.parametrize("size", [3, 8, 11])
def test_each_rank_gets_all_rows_in_the_order_of_the_ranks(size, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    store = dist.HashStore()
    tables = [torch.arange(size * width).view(size, width) for width in (2, 1, 5)]

    def connect(rank):
        return dist.ProcessGroupGloo(store, rank, size, timedelta(seconds=20))

    def gather(group):
        for table in tables:
            call = SmallGather(table[group.rank()], group)
            call.wait()
            assert torch.equal(call.result(), table)

    with ThreadPoolExecutor(size) as pool:
        groups = list(pool.map(connect, range(size)))
        list(pool.map(gather, groups))


@pytest.mark.parametrize(("size", "round_trips"), [(3, 1), (8, 1), (9, 2), (64, 2), (100, 3)])
def test_a_rank_gets_each_other_row_once_in_few_round_trips(size, round_trips):
    rounds = list_rounds(size)
    assert len(rounds) == round_trips
    assert [far + row for each in rounds for far, count in each for row in range(count)] == list(range(1, size))
