from __future__ import annotations

import gc
import os
import socket
import sys
import time
from itertools import combinations
from threading import Thread

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.engines.processes.shared_memory import SharedMemory
from quorate.engines.simulator.collectives import ring_sum
from tests.tiny import randn

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="shared memory needs Linux")


def connected(size: int, timeout: float = 30.0) -> list[SharedMemory]:
    """Return the parts of all ranks, which are in this process here."""
    peers: list[dict[int, socket.socket]] = [{} for _ in range(size)]
    for one, other in combinations(range(size), 2):
        peers[one][other], peers[other][one] = socket.socketpair()
    return [SharedMemory(rank, each, timeout) for rank, each in enumerate(peers)]


def closed(memories: list[SharedMemory]) -> None:
    for each in memories:
        each.close()


def on_all(memories: list[SharedMemory], call) -> None:
    """Call a function for each rank, in threads, and wait for all."""
    threads = [Thread(target=call, args=(rank, each)) for rank, each in enumerate(memories)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


@pytest.mark.integration
@settings(deadline=None, max_examples=25)
@given(
    size=st.integers(2, 5),
    lengths=st.lists(st.sampled_from([1, 2, 7, 1000, 70_000, 300_001]), min_size=1, max_size=4),
    dtype=st.sampled_from([torch.float32, torch.float64]),
    lies_there=st.booleans(),
    backwards=st.booleans(),
    seed=st.integers(0, 99),
)
def test_sums_have_the_bits_of_gloos_ring_in_whatever_order_they_are_awaited(
    size, lengths, dtype, lies_there, backwards, seed
):
    given_ = [
        [randn(d, seed=seed + 10 * rank + place, dtype=dtype) for rank in range(size)]
        for place, d in enumerate(lengths)
    ]
    memories, results = connected(size), [[torch.empty(0)] * size for _ in lengths]

    def add(rank, memory):
        for _ in range(2):  # the second time in buffers that are used again
            for place, tensors in enumerate(given_):
                own = memory.zeros(len(tensors[rank]), dtype) if lies_there else torch.empty_like(tensors[rank])
                results[place][rank] = own.copy_(tensors[rank])
            started = [memory.all_reduce(each[rank]) for each in results]
            for each in reversed(started) if backwards and rank % 2 else started:
                each.wait()

    on_all(memories, add)
    closed(memories)
    for tensors, found in zip(given_, results, strict=True):
        assert all(torch.equal(each, ring_sum(tensors)) for each in found)


def test_a_tensor_that_is_not_contiguous_is_summed_in_its_own_order():
    memories, results = connected(2), {}

    def add(rank, memory):
        matrix = randn(30, 20, seed=rank)
        results[rank] = matrix.T if rank else matrix.T.contiguous()
        memory.all_reduce(results[rank]).wait()

    on_all(memories, add)
    closed(memories)
    assert torch.equal(results[0], (randn(30, 20) + randn(30, 20, seed=1)).T)
    assert torch.equal(results[0], results[1])


@pytest.mark.integration
def test_memory_is_freed_on_all_ranks_with_its_last_tensor():
    memories = connected(2)
    tensors = [each.zeros(5_000, torch.float32) for each in memories]
    for each in [memory.all_reduce(tensor) for memory, tensor in zip(memories, tensors, strict=True)]:
        each.wait()
    views = [each[:3] for each in tensors]
    del tensors, each
    gc.collect()
    assert [len(memory._own) for memory in memories] == [1, 1]
    del views
    gc.collect()
    until = time.monotonic() + 10
    while any(memory._own or memory._mapped[1 - memory.rank] for memory in memories) and time.monotonic() < until:
        time.sleep(0.01)
    assert [(memory._own, memory._mapped) for memory in memories] == [({}, {1: {}}), ({}, {0: {}})]
    closed(memories)


def test_parameters_are_summed_as_by_gloo():
    memories, parameters = connected(2), [torch.nn.Parameter(torch.ones(3)) for _ in range(2)]
    for each in [memory.all_reduce(own) for memory, own in zip(memories, parameters, strict=True)]:
        each.wait()
    assert [each.tolist() for each in parameters] == [[2.0] * 3] * 2
    closed(memories)


def test_tensors_of_different_sizes_are_refused_on_all_ranks():
    memories, errors = connected(3), {}

    def add(rank, memory):
        with pytest.raises(RuntimeError) as caught:
            memory.all_reduce(torch.ones(4 + rank // 2)).wait()
        errors[rank] = str(caught.value)

    on_all(memories, add)
    closed(memories)
    assert set(errors.values()) == {
        "the tensors differ between ranks: 16 bytes on rank 0, 16 bytes on rank 1, 20 bytes on rank 2"
    }


def test_closed_rank_fails_only_later_all_reduces():
    memories, tensors = connected(3), [torch.ones(5) for _ in range(3)]
    first = [memory.all_reduce(tensor) for memory, tensor in zip(memories, tensors, strict=True)]
    for each in first:
        each._complete.wait(30)
    memories[2].close()
    first[0].wait()
    assert tensors[0].tolist() == [3.0] * 5
    for memory in memories[:2]:
        with pytest.raises(RuntimeError, match="rank 2 has closed the connection"):
            memory.all_reduce(torch.ones(5)).wait()
    closed(memories[:2])


@pytest.mark.integration
def test_a_sum_that_others_never_start_times_out():
    memories = connected(2, timeout=0.2)
    with pytest.raises(RuntimeError, match="timed out"):
        memories[0].all_reduce(torch.ones(5)).wait()
    closed(memories)


@pytest.mark.integration
def test_buffers_keep_no_files_open():
    memories = connected(3)
    gc.collect()
    before = len(os.listdir("/proc/self/fd"))
    tensors = [[memory.zeros(2, torch.float32).add_(1) for _ in range(50)] for memory in memories]
    on_all(memories, lambda rank, memory: [memory.all_reduce(each).wait() for each in tensors[rank]])
    assert torch.stack(tensors[0]).eq(3).all()
    assert len(os.listdir("/proc/self/fd")) <= before + 3  # the selectors of threads that were still starting
    closed(memories)


def test_a_python_without_memfd_create_has_shared_memory(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    memories, tensors = connected(2), [torch.ones(3), torch.ones(3)]
    on_all(memories, lambda rank, memory: memory.all_reduce(tensors[rank]).wait())
    assert tensors[0].tolist() == tensors[1].tolist() == [2.0] * 3
    closed(memories)


@pytest.mark.parametrize("fails", ["create_file", "_receive_from", "_add_chunk"])
def test_the_failure_of_one_rank_ends_the_all_reduces_of_all(fails, monkeypatch):
    def fail(*_):
        raise OSError(24, "Too many open files")

    memories = connected(2)
    tensors = [memory.zeros(2, torch.float32) for memory in memories]
    if fails == "create_file":
        monkeypatch.setattr("quorate.engines.processes.shared_memory.create_file", fail)
        tensors[0] = torch.zeros(2)
    else:
        monkeypatch.setattr(memories[0], fails, fail)

    def add_both():
        first = memories[0].all_reduce(tensors[0])
        other.append(memories[1].all_reduce(tensors[1]))
        first.wait()

    other = []
    with pytest.raises(RuntimeError, match=r"rank 0 can't use shared memory .*Too many open files"):
        add_both()
    with pytest.raises(RuntimeError, match="rank 0 has closed the connection"):
        (other[0] if other else memories[1].all_reduce(tensors[1])).wait()
    closed(memories)
