"""Learning rates that are tensors on an emulated GPU."""

from __future__ import annotations

import pytest

from quorate.loops.federation.worker.gpu import WorkerGpu
from quorate.programs.rounds.coding import PendingMessages
from tests import emulated_gpu
from tests.emulated_gpu import streams
from tests.loops.tensor_rates import STEPS, decay, train

pytest.importorskip("triton", reason="kernels need triton: pip install -e '.[triton]'")
pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def gpu(monkeypatch):
    emulated_gpu.install(monkeypatch)
    emulated_gpu.use_triton(monkeypatch)
    monkeypatch.setattr(WorkerGpu, "is_computed", lambda _: True)  # the virtual clock is not the GPU's
    read = PendingMessages.__getitem__

    def read_uncounted(messages, name):  # a real link has a thread of its own
        with monkeypatch.context() as patch:
            patch.setattr(streams._THREAD, "work", None)
            return read(messages, name)

    monkeypatch.setattr(PendingMessages, "__getitem__", read_uncounted)


def script(machine, **settings):
    return train(pause=lambda: machine.sleep(0.1), codec="int4", overlap=1, steps=STEPS, **settings)


@pytest.mark.slow
@pytest.mark.parametrize("schedule", ["constant", "scheduler", "by hand"])
def test_workers_have_the_runs_rates_without_a_wait(world, schedule):
    world.start(script, 0, schedule=schedule)
    world.start(script, 1, at=1.05, schedule=schedule)
    for number, (rates, waits) in enumerate(world.run()):
        lag = 4 * number * (schedule == "by hand")
        assert not waits
        for step in [each for each in rates if each < STEPS][3 * bool(lag) :]:
            if schedule == "constant":
                assert rates[step] == 1
            else:
                assert decay(step) <= rates[step] <= decay(step - lag)
