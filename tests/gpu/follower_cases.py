"""A case of `test_training.py`."""

from __future__ import annotations

import pytest
import torch

import quorate
from tests.gpu.machine import join_nccl, use_kernels
from tests.integrations.launch import run_cases
from tests.loops.roles import is_computed
from tests.loops.work.unequal_cases import gather, with_speeds


def case_a_slow_gpu_follows_and_the_minimum_is_found(folder):
    generator = torch.Generator().manual_seed(join_nccl())
    for dtype, offload in ((torch.float32, False), (torch.bfloat16, True)):
        model = torch.nn.ParameterList([torch.zeros(600, dtype=dtype, device="cuda")])
        optimizer = torch.optim.Adam(model.parameters(), 0.03)
        with (
            use_kernels(),
            with_speeds([1, 4], (1.0, 1.0)) as (pause, read_output),
            quorate.distributed(model, optimizer, "auto", offload=offload),
        ):
            for _ in quorate.split_work(range(50)):
                if is_computed():
                    pause()
                optimizer.zero_grad()
                (model[0] - 0.5 - 0.2 * torch.randn(600, generator=generator).cuda()).square().sum().backward()
                optimizer.step()
        assert "don't wait for rank 1" in read_output(), read_output()
        (mean,) = set(gather(model[0].float().mean().item()))
        assert mean == pytest.approx(0.5, abs=0.1)


if __name__ == "__main__":
    run_cases(globals(), ignored="Triton")
