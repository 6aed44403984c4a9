from __future__ import annotations

import pytest
import torch
from torch.distributed import HashStore

from quorate.engines.processes._socket_mesh import SocketMesh
from quorate.engines.processes._two_hops import TwoHops

LIKE = [(torch.empty(2),)] * 3


@pytest.fixture
def workers(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    store = HashStore()
    made = [TwoHops(rank, SocketMesh(store, rank, 3, 20.0)) for rank in range(3)]
    yield made
    for each in made:
        each.close()


def add(messages):
    return (sum(each for (each,) in messages),)


def cut(row):
    return [(each,) for each in row.split(2)]


def test_all_workers_get_the_sum_of_each_call(workers):
    rows = torch.arange(36.0).view(2, 3, 6)
    calls = [[each.start(cut(row[rank]), add, LIKE) for row in rows] for rank, each in enumerate(workers)]
    for own in calls:
        assert [torch.cat([part for (part,) in call.result()]).tolist() for call in own] == rows.sum(1).tolist()


def test_one_workers_error_ends_the_calls_of_all(workers):
    def fail(messages):
        raise ValueError("a damaged message")

    calls = [each.start(cut(torch.ones(6)), add if rank else fail, LIKE) for rank, each in enumerate(workers)]
    later = workers[1].start(cut(torch.ones(6)), add, LIKE)
    assert isinstance(calls[0].exception(10), ValueError)
    assert [type(each.exception(10)) for each in (*calls[1:], later)] == [RuntimeError] * 3


def test_some_workers_sum_unequal_parts_without_the_others(workers):
    rows = {1: torch.tensor([1.0, 2, 3]), 2: torch.tensor([10.0, 30, 50])}
    calls = [workers[rank].start(cut(row), add, cut(torch.empty(3)), ranks=[1, 2]) for rank, row in rows.items()]
    for call in calls:
        assert [part.tolist() for (part,) in call.result()] == [[11, 32], [53]]


def test_an_abort_fails_a_call_that_waits_for_the_others(workers):
    for call in [each.start(cut(torch.ones(6)), add, LIKE) for each in workers]:
        call.result()
    call = workers[0].start(cut(torch.ones(6)), add, LIKE)
    workers[0].abort()
    assert isinstance(call.exception(10), RuntimeError)
