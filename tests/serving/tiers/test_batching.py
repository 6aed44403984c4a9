"""Requests are joined to batches, refused when the queue is full, and fail alone."""

from __future__ import annotations

import threading

import pytest

from quorate.core.errors import RunError
from quorate.serving.tiers.batching import Batcher, BatchSettings, Busy


def test_requests_that_wait_are_one_batch_up_to_its_limit():
    batches, first, go = [], threading.Event(), threading.Event()

    def compute(items):
        batches.append(list(items))
        first.set()
        assert go.wait(10)
        return [-item for item in items]

    batcher = Batcher(compute, BatchSettings(samples=4, wait=0.0))
    futures = [batcher.submit(0)]
    assert first.wait(10)
    futures += [batcher.submit(item, size) for item, size in [(1, 2), (2, 2), (3, 1), (4, 9)]]
    go.set()
    assert [future.result(10) for future in futures] == [0, -1, -2, -3, -4]
    batcher.close()
    assert batches == [[0], [1, 2], [3], [4]]


def test_a_full_queue_refuses_at_once_and_loses_nothing():
    begun, go = threading.Event(), threading.Event()

    def compute(items):
        begun.set()
        assert go.wait(10)
        return items

    batcher = Batcher(compute, BatchSettings(samples=1, queue=2))
    futures = [batcher.submit(0)]
    assert begun.wait(10)
    futures += [batcher.submit(1), batcher.submit(2)]
    with pytest.raises(Busy, match="2 requests are waiting"):
        batcher.submit(3)
    go.set()
    assert [future.result(10) for future in futures] == [0, 1, 2]
    batcher.close()
    with pytest.raises(RunError, match="stopping"):
        batcher.submit(4)


def test_a_request_fails_alone():
    def compute(items):
        return [1 // item for item in items]

    batcher = Batcher(compute, BatchSettings(samples=3, wait=10.0))
    good, bad, other = (batcher.submit(item) for item in (1, 0, 1))
    assert (good.result(10), other.result(10)) == (1, 1)
    with pytest.raises(RunError, match="ZeroDivisionError"):
        bad.result(10)
    batcher.close()
