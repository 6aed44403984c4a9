"""Forged messages of a malicious peer are refused, and cost neither memory nor time."""

from __future__ import annotations

import importlib
import random
import threading
import time
import tracemalloc

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core import registry
from quorate.core.errors import QuorateError
from quorate.core.messages import MessageProperties, Ragged, size_in_bytes
from quorate.core.node import Departed
from quorate.core.prng import Rand, StepContext
from quorate.engines.processes.packing import type_signature
from quorate.exchange.exchange import Exchange
from tests.engines.processes.connected import HEADER, a_worker_and_a_forger, two_workers
from tests.exchange.codecs.laws import NAMES, of_name

TAG, SOON = 9, 30.0
LIKE = Ragged((torch.empty(100_000, device="meta"), torch.empty(400_000, dtype=torch.uint8, device="meta")))
SLACK = 300_000  # bytes that Python takes meanwhile for other things


def expecting(worker, like=LIKE, tag=TAG):
    """Make a worker expect a message from rank 1; return the receive."""
    worker.mailbox.expect(1, tag, type_signature(like), like)
    return lambda: worker.mailbox.take(1, tag, like, SOON)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rows", "error"),
    [
        ((-1, 0), "an invalid number of rows"),
        ((0, -(1 << 63)), "an invalid number of rows"),
        ((1 << 62, 1 << 62), "but at most"),
        ((100_001, 0), r"\[100001, 0\] rows, but at most \[100000, 400000\] are expected"),
        ((1, 400_001), "but at most"),
        ((1 << 28, 1 << 30), "but at most"),
    ],
)
def test_forged_numbers_of_rows_are_refused_and_cost_no_memory(monkeypatch, rows, error):
    with a_worker_and_a_forger(monkeypatch) as (worker, forger):
        take = expecting(worker)
        tracemalloc.start()
        try:
            forger.header(TAG, type_signature(LIKE), *rows)
            with pytest.raises(QuorateError, match=rf"rank 1 sent float32\[\*\], uint8\[\*\] with .*{error}"):
                take()
            assert tracemalloc.get_traced_memory()[1] < SLACK
        finally:
            tracemalloc.stop()


@pytest.mark.integration
@pytest.mark.parametrize("tag", [0, -2, (1 << 20) + 1, 1 << 62])
def test_forged_tags_are_refused(monkeypatch, tag):
    with a_worker_and_a_forger(monkeypatch) as (worker, forger):
        take = expecting(worker)
        forger.header(tag, type_signature(LIKE), 1, 1)
        with pytest.raises(QuorateError, match=f"rank 1 sent a message with the invalid tag {tag}"):
            take()


@pytest.mark.integration
@pytest.mark.parametrize("known", [True, False])
def test_forged_signatures_are_refused(monkeypatch, known):
    """An unknown one, and that of another message that the program expects."""
    other = (torch.zeros(3, dtype=torch.int64),)
    with a_worker_and_a_forger(monkeypatch) as (worker, forger):
        take = expecting(worker)
        if known:
            worker.mailbox.expect(1, TAG, type_signature(other), other)
        forger.header(TAG, type_signature(other) if known else 12345)
        what = r"int64\[3\]" if known else "other shapes or dtypes"
        with pytest.raises(
            QuorateError, match=rf"expected float32\[\*\], uint8\[\*\] from rank 1, but received {what}"
        ):
            take()


def test_a_message_over_the_limit_of_its_receive_is_refused_though_another_allows_it(monkeypatch):
    short = Ragged((torch.empty(10, device="meta"),))
    long = Ragged((torch.empty(1000, device="meta"),))
    with two_workers(monkeypatch) as (worker, peer):
        expecting(worker, long)
        take = expecting(worker, short)
        sent = peer.send(0, Ragged((torch.zeros(11),)), TAG)
        with pytest.raises(
            QuorateError, match=r"rank 1 sent float32\[\*\] with \[11\] rows, but at most \[10\] are expected"
        ):
            take()
        sent()


def test_an_early_message_is_checked_against_its_own_receive(monkeypatch):
    """A peer that is ahead sends its second, larger bucket while the first is waited for."""
    first, second = (Ragged((torch.empty(rows, device="meta"),)) for rows in (10, 100_000))
    with two_workers(monkeypatch) as (worker, peer):
        take = expecting(worker, first)
        peer.send(0, Ragged((torch.zeros(10),)), TAG)()
        sent = peer.send(0, Ragged((torch.ones(90_000),)), TAG)
        assert len(take()[1][0]) == 10
        assert len(expecting(worker, second)()[1][0]) == 90_000
        sent()


@pytest.mark.integration
def test_an_announced_payload_that_never_arrives_ends_the_connection_in_time(monkeypatch):
    with a_worker_and_a_forger(monkeypatch, timeout=1.0) as (worker, forger):
        take = expecting(worker)
        forger.header(TAG, type_signature(LIKE), 50_000, 0)
        began = time.monotonic()
        with pytest.raises(Departed, match="rank 1 has left: it sent none of the 200000 bytes that it had announced"):
            take()
        assert time.monotonic() - began < 60


@pytest.mark.integration
def test_memory_for_announced_payloads_is_at_most_twice_that_of_the_expected_ones(monkeypatch):
    with a_worker_and_a_forger(monkeypatch, timeout=1.0) as (worker, forger):
        take = expecting(worker)
        tracemalloc.start()
        try:
            forger.header(TAG, type_signature(LIKE), 100_000, 400_000)
            with pytest.raises(Departed):
                take()
            assert tracemalloc.get_traced_memory()[1] < 2 * size_in_bytes(LIKE) + SLACK
        finally:
            tracemalloc.stop()


@pytest.mark.integration
def test_a_payload_shorter_than_announced_is_a_message_of_other_values(monkeypatch):
    """gloo does not report how many bytes arrived; the codec checks the values."""
    like = Ragged((torch.empty(100_000, device="meta"),))
    with a_worker_and_a_forger(monkeypatch) as (worker, forger):
        take = expecting(worker, like)
        forger.header(TAG, type_signature(like), 20_000)
        forger.payload(TAG, like, 0, 1 << 17, b"\0" * 40_000)
        _, (received,) = take()
        assert received.shape == (20_000,)
        assert torch.equal(received[:10_000], torch.zeros(10_000))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_headers_of_random_bytes_are_refused(monkeypatch, seed):
    chance = random.Random(seed)
    with a_worker_and_a_forger(monkeypatch) as (worker, forger):
        take = expecting(worker)
        if seed % 2:
            forger.raw(chance.randbytes(HEADER))
        else:
            forger.header(TAG, type_signature(LIKE), *[chance.randrange(-(1 << 63), 1 << 63) for _ in range(6)])
        with pytest.raises(QuorateError, match="rank 1 sent"):
            take()


@pytest.mark.integration
def test_numbers_of_rows_beyond_the_tensors_are_ignored(monkeypatch):
    like = Ragged((torch.empty(10, device="meta"),))
    with a_worker_and_a_forger(monkeypatch) as (worker, forger):
        take = expecting(worker, like)
        forger.header(TAG, type_signature(like), 1, -5, 1 << 60, content=b"\0\0\x80\x3f")
        assert torch.equal(take()[1][0], torch.ones(1))
        none = Ragged()
        take = expecting(worker, none)
        forger.header(TAG, type_signature(none), -1)
        assert take()[1] == ()


@pytest.mark.slow
@pytest.mark.parametrize("stuck", ["idle", "unexpected message", "missing payload"])
def test_a_worker_closes_in_time_whatever_its_peer_does(monkeypatch, stuck):
    with a_worker_and_a_forger(monkeypatch, timeout=60.0, close_timeout=1.0) as (worker, forger):
        expecting(worker)
        worker._ready[1].wait()
        if stuck == "unexpected message":
            for _ in range(2):
                forger.header(TAG + 1, 5)
        if stuck == "missing payload":
            forger.header(TAG, type_signature(LIKE), 50_000, 0)
        time.sleep(0.2)
        began = time.monotonic()
        worker.close()
        assert time.monotonic() - began < 60
        assert not any(thread.name == "quorate-connection-1" and thread.is_alive() for thread in threading.enumerate())


hostile = given(d=st.integers(1, 3000), seed=st.integers(0, 10**6), share=st.sampled_from([0.0, 0.3, 1.0]))


@pytest.mark.integration
@pytest.mark.parametrize("name", NAMES)
@hostile
@settings(max_examples=15, deadline=None)
def test_random_bytes_are_decoded_to_an_update_or_refused(name, d, seed, share):
    """Of the expected shapes and dtypes, since the transport refuses all others."""
    chance = random.Random(seed)
    instances = of_name(name)
    codec = instances[seed % len(instances)]
    exchange = Exchange(codec)
    if exchange.runs_own_collective:
        return
    like = torch.zeros(d)
    declared = codec.emits(like)
    rows = [round(share * len(each)) if isinstance(declared, Ragged) else len(each) for each in declared if each.dim()]
    if len(rows) < len(declared):
        return
    tensors = []
    for count, each in zip(rows, declared, strict=True):
        shape = (count, *each.shape[1:])
        size = each.element_size() * torch.Size(shape).numel()
        tensors.append(torch.frombuffer(bytearray(chance.randbytes(size) or b"\0" * 8), dtype=torch.uint8)[:size])
        tensors[-1] = tensors[-1].view(each.dtype).reshape(shape) if size else torch.empty(shape, dtype=each.dtype)
    message = Ragged(tensors) if isinstance(declared, Ragged) else tuple(tensors)
    assert codec.wire(MessageProperties()) is not None
    try:
        update = exchange.decode(message, like, StepContext(0, 1, 4, Rand(0)))
    except QuorateError:
        return
    assert (update.shape, update.dtype) == ((d,), like.dtype)


def test_all_codecs_are_tested():
    assert set(NAMES) == set(registry.names("codec"))
    assert importlib.import_module("quorate.exchange.codecs.top_k").__name__.rsplit(".", 1)[1] in NAMES
