"""Workers on emulated GPUs, with Triton's kernels, on a virtual clock."""

from __future__ import annotations

import math
from types import SimpleNamespace

import pytest
import torch

import quorate
from quorate.loops.federation.worker import gpu as gpu_module
from quorate.programs.local_steps import change_buckets, fragments
from tests import emulated_gpu
from tests.emulated_gpu import streams
from tests.loops.federation.machines import create, make_batch, require_same, take_step
from tests.loops.federation.virtual import World, count_models

pytest.importorskip("triton", reason="kernels need triton: pip install -e '.[triton]'")
STREAM = {"program": "streaming_sgd", "fragments": 2, "overlap": 1, "workers": 2}


@pytest.fixture(autouse=True)
def gpu(monkeypatch):
    emulated_gpu.install(monkeypatch)
    emulated_gpu.use_triton(monkeypatch)
    monkeypatch.setattr(change_buckets, "BUCKET", 12)
    monkeypatch.setattr(fragments, "LONGEST_CHUNK", 24)


def train(machine, device, count=6, before_step=lambda model, loop, step: None, **settings):
    """Return the state after training, the launches of each step, and where the common model is."""
    model, _ = create(torch.float32)
    optimizer = torch.optim.SGD(model.to(device).parameters(), 0.05)
    works = []
    with quorate.distributed(model, optimizer, **settings) as loop:
        for step in range(count):
            machine.sleep(0.1)
            before_step(model, loop, step)
            with emulated_gpu.record_work() as work:
                take_step(model, optimizer, make_batch(machine.number, step))
            works.append([each for each in work.launches if "/quorate/" in each])
        kept = loop._server.processes.worker.averager.common["parameters"].device.type
    return model.cpu().state_dict(), works, kept


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings",
    [
        STREAM,
        STREAM | {"offload": True, "codec": "int8", "downlink": "int4"},
        {"program": "diloco", "period": 2, "overlap": 1, "workers": 2},
    ],
    ids=["stream", "offloaded", "diloco"],
)
def test_a_worker_on_a_gpu_gives_the_run_of_one_on_the_cpu(monkeypatch, settings):
    results = []
    for device in ("cuda", "cpu"):
        world = World(monkeypatch)
        workers = [world.start(train, number, device=each, **settings) for number, each in enumerate((device, "cpu"))]
        results.append(world.run())
        assert [count_models(each) for each in workers] == [0, 0]
    require_same([state for run in results for state, _, _ in run])
    _, works, kept = results[0][0]
    assert kept == ("cpu" if settings.get("offload") else "cuda")
    assert any(each.startswith(("_encode_uniform", "_encode ")) for work in works for each in work)


@pytest.mark.integration
def test_a_gpu_without_room_for_an_optimizers_coming_state_keeps_the_runs_on_the_host(world, monkeypatch):
    size = sum(each.nbytes for each in create(torch.float32)[0].parameters())
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: ((1 << 29) + 4 * size, 1 << 34))
    worker = world.start(train, 0, device="cuda", count=2, **STREAM | {"workers": 1})
    assert world.run()[0][2] == "cpu"
    assert any("stay in host memory" in line for line in worker.lines)


@pytest.mark.integration
def test_a_codec_with_random_numbers_works_on_the_host_and_says_so(world):
    settings = {"program": "local_sgd", "period": 2, "codec": {"name": "random_k", "ratio": 0.5}}
    worker = world.start(train, 0, device="cuda", **settings)
    assert world.run()[0][2] == "cpu"
    assert count_models(worker) == 0
    assert any("works on the host" in line for line in worker.lines)


@pytest.mark.slow
def test_nan_on_a_gpu_is_left_out_and_its_worker_reloads(world):
    def spoil(model, loop, step):
        if step == 2:
            model[0].weight.data[0, 0] = math.nan

    world.start(train, 0, device="cuda", count=8, before_step=spoil, **STREAM)
    world.start(train, 1, device="cpu", count=8, **STREAM)
    states = [each[0] for each in world.run()]
    require_same(states)
    assert all(each.isfinite().all() for each in states[0].values())
    assert world.list_faults() == [0]


@pytest.mark.integration
def test_a_wrong_copy_on_a_gpu_is_replaced_before_the_end(world):
    fetched = []

    def damage(model, loop, step):
        if step == 2:
            loop._server.processes.worker.averager.common["parameters"][0] += 1e-3
        fetched.append(count_models(world.machines[0]))

    world.start(train, 0, device="cuda", count=7, before_step=damage, **STREAM | {"workers": 1})
    world.run()
    assert fetched[-1] == 1


def test_the_host_goes_on_shortly_before_its_gpu_has_ended_a_step(monkeypatch):
    clock = SimpleNamespace(now=0.0)
    timer = SimpleNamespace(perf_counter=lambda: clock.now, sleep=None)
    for module in (streams, gpu_module):
        monkeypatch.setattr(module, "time", timer)
    worker = gpu_module.WorkerGpu(torch.device("cuda", 0), None)
    leads = []
    for _ in range(6):
        emulated_gpu.compute(0.1)
        worker.end_step()
        while not worker.is_computed():
            clock.now += 0.001
        leads.append(torch.cuda.current_stream().end - clock.now)
    assert leads == pytest.approx([0, 0, 0.03, 0.03, 0.03, 0.03], abs=0.003)


@pytest.mark.slow
def test_the_time_of_a_step_is_the_gpus_and_is_no_waiting(world, monkeypatch):
    updates = []

    def compute(model, loop, step):  # the virtual clock advances by a millisecond whenever the worker looks at the GPU
        looks = iter([False] * 300)
        monkeypatch.setattr(loop._server._gpu, "is_computed", lambda: next(looks, True))

    worker = world.start(train, 0, device="cuda", before_step=compute, **STREAM | {"workers": 1})
    worker.tamper = lambda packet: updates.append(packet.header) or packet
    world.run()
    (first, *_) = (each for each in updates if getattr(each, "report", None))
    assert first.step_seconds == pytest.approx(0.4, abs=0.01)
    assert first.report.waited < 0.01
    assert 0 < first.entry_seconds < 1e-9
