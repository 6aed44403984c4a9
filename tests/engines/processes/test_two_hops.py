from __future__ import annotations

import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch.distributed import HashStore

from quorate.engines.processes import socket_mesh
from quorate.engines.processes.socket_mesh import SocketMesh
from quorate.engines.processes.two_hops import TwoHops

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


def test_connected_workers_gather_no_errors(workers):
    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(TwoHops.gather_errors, workers)) == [[]] * 3


@pytest.mark.parametrize("function", ["_listen", "_begin_connection"])
def test_all_workers_learn_that_one_could_not_connect_before_their_timeout(monkeypatch, function):
    working = getattr(socket_mesh, function)
    calls = itertools.count()

    def fail_once(*args):
        if next(calls) == 0:
            raise PermissionError("not permitted")
        return working(*args)

    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(socket_mesh, function, fail_once)
    monkeypatch.setattr(socket_mesh, "_CONNECT_TIMEOUT", 3e7)
    monkeypatch.setattr(socket_mesh, "_CHECK_INTERVAL", 0.01)
    store = HashStore()
    workers = [TwoHops(rank, SocketMesh(store, rank, 2, 3e7)) for rank in range(2)]
    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(TwoHops.gather_errors, workers)
    for each in workers:
        each.close()
    assert first == second
    assert "not permitted" in first
