"""A case of `test_training.py`: the limits of what a loop costs on a GPU."""

from __future__ import annotations

import pytest

from quorate.exchange import _buckets
from tests.gpu import costs
from tests.gpu.machine import join_nccl
from tests.integrations.launch import run_cases


def case_steps_need_little_memory_and_no_host_reads(folder):
    """Model and buckets have 1/64 of the size for which `costs` prints these figures."""
    join_nccl()
    width = costs.WIDTH // 8
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(_buckets, "ENTRIES_PER_WORKER", _buckets.ENTRIES_PER_WORKER // 64)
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


if __name__ == "__main__":
    run_cases(globals())
