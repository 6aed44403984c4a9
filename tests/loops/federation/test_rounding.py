"""Weights of 16 bits in a federation, against one machine in plain PyTorch."""

from __future__ import annotations

import pytest
import torch

from quorate.core.errors import QuorateError
from tests import emulated_gpu
from tests.programs import fine_tuning
from tests.programs.fine_tuning import fine_tune

pytestmark = pytest.mark.integration
STREAM = {"program": "streaming_sgd", "fragments": 2, "overlap": 1, "codec": "int2"}


def run(world, workers, **settings):
    def script(machine, **given):
        return fine_tune(machine.number, after_step=lambda *_: machine.sleep(0.1), workers=workers, **given)

    for number in range(workers):
        world.start(script, number, **settings)
    return world.run()[0]


@pytest.mark.promise
@pytest.mark.parametrize("dtypes", [(torch.bfloat16,), (torch.float16, torch.float32)], ids=["bfloat16", "mixed"])
def test_eight_workers_learn_more_than_one_machine(world, dtypes):
    assert run(world, 8, dtypes=dtypes, **STREAM) < fine_tune(dtypes=dtypes)


@pytest.mark.slow
@pytest.mark.parametrize("offload", [False, True])
def test_fused_merges_keep_the_remainder_as_the_cpus_do(world, monkeypatch, offload):
    pytest.importorskip("triton", reason="kernels need triton: pip install -e '.[triton]'")
    monkeypatch.setattr(fine_tuning, "STEPS", 8)
    expected = run(world, 2, **STREAM)
    emulated_gpu.install(monkeypatch)
    emulated_gpu.use_triton(monkeypatch)
    assert run(type(world)(monkeypatch), 2, device="cuda", offload=offload, **STREAM) == pytest.approx(expected)


@pytest.mark.slow
def test_two_workers_with_kahan_summation_are_no_worse_than_one_machine(world):
    assert run(world, 2, rounding="kahan", **STREAM) < fine_tune(rounding="kahan")


def test_outer_momentum_refuses_stochastic_rounding(world, monkeypatch):
    monkeypatch.setattr(fine_tuning, "STEPS", 4)
    with pytest.raises(QuorateError, match="rounds stochastically"):
        run(world, 2, program="diloco", period=2)
