"""What a loop costs on a GPU: device memory, host reads, and collectives that begin during the backward pass.

    torchrun --standalone --nproc-per-node 2 -m tests.gpu.costs

This prints them for a model of 100 MB, on emulated GPUs or, with QUORATE_REAL_GPUS=1, on real ones.
"""

from __future__ import annotations

import gc
from collections import Counter
from contextlib import ExitStack
from dataclasses import dataclass, field

import pytest
import torch
import torch.distributed as dist
from torch import nn

from quorate import distributed
from quorate.core.torch_internals import get_backward_pass_id
from tests.emulated_gpu import record_host_reads
from tests.gpu.machine import join_nccl

WIDTH = 2048
PERIOD = 3
_LAYERS = 6


@dataclass
class Costs:
    """Memory is in multiples of the parameters' size, and the lists have an entry for each step."""

    kept: float = 0.0
    peak: float = 0.0
    whole_peak: float = 0.0
    """The peak including the checkpoint and the end of the loop."""
    reads: list[list[str]] = field(default_factory=list)
    early_collectives: list[int] = field(default_factory=list)


def _count_early_collectives(patch, costs):
    def wrap(call):
        def count(*args, **kwargs):
            if get_backward_pass_id() >= 0:
                costs.early_collectives[-1] += 1
            return call(*args, **kwargs)

        return count

    for name in ("all_reduce", "all_gather"):
        patch.setattr(dist, name, wrap(getattr(dist, name)))


def measure(width, program=None, *, scales=False, **settings):
    """Train for two periods, with clipping, and take a checkpoint; without a program, train alone.

    The optimizer is fused AdamW. It has no temporary tensors that would hide a peak, and makes no host read.
    """
    nn.Linear(2, 2).cuda()(torch.ones(2, 2).cuda()).sum().backward()  # cuBLAS allocates its workspaces once
    gc.collect()
    before = torch.cuda.memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    torch.manual_seed(dist.get_rank())
    model = nn.Sequential(*(nn.Linear(width, width) for _ in range(_LAYERS))).cuda()
    size = sum(each.nbytes for each in model.parameters())
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4, fused=True)
    scaler = torch.amp.GradScaler("cuda", enabled=scales)
    costs = Costs()
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        _count_early_collectives(patch, costs)
        if program is not None:
            loop = stack.enter_context(distributed(model, optimizer, program, **settings))
        for _ in range(2 * PERIOD):
            costs.early_collectives.append(0)
            with record_host_reads() as reads:
                optimizer.zero_grad()
                scaler.scale(model(torch.randn(2, width, device="cuda")).square().mean()).backward()
                scaler.unscale_(optimizer)
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                scaler.step(optimizer)
                scaler.update()
            costs.reads.append(reads)
        costs.kept = (torch.cuda.memory_allocated() - before) / size
        costs.peak = (torch.cuda.max_memory_allocated() - before) / size
        if program is not None:
            with loop.checkpoint():
                optimizer.state_dict()
    costs.whole_peak = (torch.cuda.max_memory_allocated() - before) / size
    return costs


def main():
    rank = join_nccl()
    alone = measure(WIDTH)
    for program, settings in (
        ("synchronous_sgd", {"scales": True}),
        ("synchronous_sgd", {"scales": True, "codec": "int8"}),
        ("local_sgd", {"period": PERIOD, "scales": True}),
        ("diloco", {"period": PERIOD, "codec": "int8"}),
        ("diloco", {"period": PERIOD, "codec": "int8", "offload": True}),
        ("auto", {"samples": 100}),  # shared gradients
    ):
        costs = measure(WIDTH, program, **settings)
        if rank == 0:
            print(program, settings)
            print(f"  memory above a process alone: kept {costs.kept - alone.kept:.2f} M", end=", ")
            print(f"peak {costs.peak - alone.peak:.2f} M, with a checkpoint {costs.whole_peak - alone.peak:.2f} M")
            print(f"  host reads by step: {[len(each) for each in costs.reads]}")
            print(f"  collectives begun during backward, by step: {costs.early_collectives}")
            for place, count in Counter(costs.reads[-1]).items():
                print(f"  in the last step: {count} x {place}", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
