"""The emulated GPU follows CUDA's rules. `make test-gpu` checks the same expectations on real GPUs."""

from __future__ import annotations

import copy
import io
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

from tests import emulated_gpu
from tests.gpu.machine import IS_REAL, use_gpus

FIRST = torch.device("cuda", 0)
SECOND = torch.device("cuda", 1)


@pytest.fixture
def gpus(monkeypatch):
    use_gpus(monkeypatch, 2)


def test_each_thread_has_a_current_device(gpus):
    with torch.cuda.device(1), ThreadPoolExecutor(1) as pool:
        assert torch.ones(1).cuda().device == SECOND
        assert pool.submit(torch.ones, 1, device="cuda").result().device == FIRST
    assert torch.tensor([1], device="cuda").device == FIRST


@pytest.mark.parametrize("other", ["cpu", "cuda:1"])
@pytest.mark.parametrize(
    "combine", [torch.add, torch.dot, lambda *both: torch.cat(both), lambda a, b: torch._foreach_add_([a], [b])]
)
def test_mixed_devices_are_refused(gpus, combine, other):
    with pytest.raises(RuntimeError, match="same device"):
        combine(torch.ones(2, device=FIRST), torch.ones(2, device=other))


def test_copies_scalars_and_indices_may_be_on_the_cpu(gpus):
    values = torch.empty(3, device=SECOND).copy_(torch.arange(3.0))
    chosen = values[torch.tensor([2])] * torch.tensor(2.0)
    assert (chosen.device, chosen.tolist()) == (SECOND, [4.0])


def test_numpy_and_generators_of_the_cpu_are_refused(gpus):
    with pytest.raises(TypeError, match="numpy"):
        torch.ones(2).cuda().numpy()
    with pytest.raises(RuntimeError, match="generator"):
        torch.rand(2, device="cuda", generator=torch.Generator())


def test_gradients_are_on_the_devices_of_their_tensors(gpus):
    model = nn.Linear(2, 2).cuda(1)
    x = torch.ones(2, requires_grad=True)
    model(x.to(SECOND)).sum().backward()
    assert (model.weight.grad.device, x.grad.device.type) == (SECOND, "cpu")
    with pytest.raises(RuntimeError, match="gradient"):
        model.bias.grad = torch.ones(2)


def test_copied_and_saved_tensors_keep_their_device(gpus):
    values = torch.ones(2, device=SECOND)
    file = io.BytesIO()
    torch.save(values, file)
    assert copy.deepcopy(values).device == SECOND
    assert torch.load(io.BytesIO(file.getvalue())).device == SECOND
    assert torch.load(io.BytesIO(file.getvalue()), map_location="cpu").is_cpu


def test_memory_is_counted_until_its_last_view_is_freed(gpus):
    before = torch.cuda.memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    view = (torch.ones(1024, device="cuda") + 1)[:1]
    assert torch.cuda.memory_allocated() - before == 4096
    del view
    assert torch.cuda.memory_allocated() == before
    assert torch.cuda.max_memory_allocated() - before == 8192


def test_the_emulated_memory_is_limited(monkeypatch):
    emulated_gpu.install(monkeypatch, capacity=1000)
    with pytest.raises(torch.OutOfMemoryError):
        torch.ones(251, device="cuda")


@pytest.mark.parametrize(
    "read", [bool, float, torch.nonzero, lambda x: x.cpu(), lambda x: x[x > 0], lambda x: torch.empty(1).copy_(x)]
)
def test_host_reads_are_recorded(gpus, read):
    with emulated_gpu.record_host_reads() as reads:
        read(torch.ones(1) * 2)
        read(torch.ones(1, device="cuda") * 2)
    assert len(reads) == 1
    assert __file__ in reads[0]


@pytest.mark.skipif(IS_REAL, reason="the times are those of the emulation")
@pytest.mark.parametrize("wait", [float, lambda value: value.cpu(), lambda _: torch.cuda.synchronize()])
def test_the_host_runs_ahead_until_it_reads(gpus, wait):
    value = torch.ones((), device="cuda")
    with emulated_gpu.record_work() as work:
        start = torch.cuda.current_stream().record_event()
        emulated_gpu.compute(0.05, launches=1)
        result = value + 1
        end = torch.cuda.current_stream().record_event()
        assert not work.waits
        wait(result)
    assert end.query()
    assert start.elapsed_time(end) >= 50
    assert len(work.waits) == 1


@pytest.mark.skipif(IS_REAL, reason="the times are those of the emulation")
def test_a_queued_copy_is_there_only_after_a_wait(gpus):
    copy = torch.empty(3, pin_memory=True).copy_(torch.ones(3, device="cuda"), non_blocking=True)
    event = torch.cuda.current_stream().record_event()
    assert copy.isnan().all()
    event.synchronize()
    assert copy.tolist() == [1, 1, 1]
