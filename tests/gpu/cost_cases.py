"""A case of `test_training.py`: the limits of what a loop costs on a GPU."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from quorate import distributed
from quorate.exchange import buckets
from quorate.programs.local_steps import change_buckets, skew
from tests import emulated_gpu
from tests.gpu import costs
from tests.gpu.machine import IS_REAL, join_nccl, use_kernels
from tests.integrations.launch import run_cases


def case_steps_need_little_memory_and_no_host_reads(folder):
    """Model and buckets have 1/64 of the size for which `costs` prints these figures."""
    join_nccl()
    width = costs.WIDTH // 8
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(buckets, "ENTRIES_PER_WORKER", buckets.ENTRIES_PER_WORKER // 64)
        alone = costs.measure(width)
        synchronous = costs.measure(width, "synchronous_sgd", scales=True)
        encoded = costs.measure(width, "synchronous_sgd", scales=True, codec="int8")
        local = costs.measure(width, "local_sgd", period=costs.PERIOD, scales=True)
        offloaded = costs.measure(width, "diloco", period=costs.PERIOD, codec="int8", offload=True)
    for reads in synchronous.reads[1:] + encoded.reads[1:] + local.reads[1:]:  # the first step compares batches
        assert len(reads) <= 1, reads
    assert not any(offloaded.reads[costs.PERIOD : -1]), offloaded.reads
    assert min(synchronous.early_collectives[3:]) > 20
    for found, most in ((synchronous, 1.2), (local, 0.5), (offloaded, 0.5)):
        assert found.peak - alone.peak <= most, (found.peak, alone.peak)


def case_shared_gradients_fit_into_the_memory_that_auto_requires_for_them(folder):
    join_nccl()
    width = costs.WIDTH // 8
    assert costs.measure(width, "auto", samples=100).peak - costs.measure(width).peak <= skew._SHARED_COPIES


def case_a_streaming_step_has_few_operators_and_leaves_nccl_and_the_host_free(folder):
    rank = join_nccl()
    if IS_REAL:  # only the emulation counts
        return
    model = nn.ParameterList(torch.zeros(50) for _ in range(148)).cuda()
    for parameter in model:
        parameter.grad = torch.full_like(parameter, 1.0 + rank)
    with use_kernels(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(change_buckets, "BUCKET", 1000)
        for scatter in (False, True):
            optimizer = torch.optim.SGD(model.parameters(), 0.1, foreach=True)
            settings = {"codec": "int2", "fragments": 2, "lookahead": 1, "load_balancing": True, "scatter": scatter}
            with distributed(model, optimizer, "streaming_sgd", **settings):
                for _ in range(6):
                    with emulated_gpu.record_work() as work:
                        optimizer.step()
            assert len(work.operators) < 50, work.operators
            assert not work.waits, work.waits
            assert not any(each.startswith("NCCL") for each in work.launches)


if __name__ == "__main__":
    run_cases(globals())
