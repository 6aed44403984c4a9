"""DiLoCo between sites that shard the model with FSDP2: loss and memory.

A transformer learns to continue arithmetic sequences, with AdamW and a synchronisation every 4 steps. Two processes
each hold all of it; or four processes form two sites, and each holds half. Both see the same samples.

Reading: Either two processes each hold the whole transformer, or two sites each divide it between two processes. Both
see the same samples, so their final losses on a new batch should be equal. Memory is the largest resident memory of any
process, minus what it held before it built the model.
"""

from __future__ import annotations

import argparse
import json
import os
import re
from pathlib import Path

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import quorate
from benchmarks.support import labs
from benchmarks.support.figures import figure, run

TOKENS, LENGTH, SITE_BATCH = 64, 16, 8


def create_model(width: int, depth: int) -> nn.Sequential:
    """Return a transformer that predicts the token after each one."""
    torch.manual_seed(0)
    blocks = (
        nn.TransformerEncoderLayer(width, 8, 4 * width, 0.0, batch_first=True, norm_first=True) for _ in range(depth)
    )
    return nn.Sequential(nn.Embedding(TOKENS, width), *blocks, nn.Linear(width, TOKENS))


def compute_loss(model: nn.Module, seed: int, rows: slice) -> Tensor:
    """Return the loss on some rows of a batch."""
    first = torch.randint(TOKENS, (2 * SITE_BATCH, 1), generator=torch.Generator().manual_seed(seed))[rows]
    tokens = (first + 3 * torch.arange(LENGTH + 1)) % TOKENS
    return nn.functional.cross_entropy(model(tokens[:, :-1]).flatten(0, 1), tokens[:, 1:].flatten())


def read_memory(name: str) -> float:
    """Return an entry of this process's status in MB."""
    return int(re.findall(rf"{name}:\s+(\d+)", Path("/proc/self/status").read_text())[0]) * 1024 / 1e6


def train(width: int, depth: int, steps: int) -> None:
    """Train as one rank, and print its loss and memory."""
    dist.init_process_group("gloo")
    rank, size = dist.get_rank(), dist.get_world_size()
    torch.optim.AdamW([torch.zeros(1)])  # which imports what optimizers need
    before, model = read_memory("VmRSS"), create_model(width, depth)
    count = sum(each.numel() for each in model.parameters())
    if size == 4:
        mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("sites", "shard"))["shard"]
        for module in (*model[1:-1], model):
            fully_shard(module, mesh=mesh)
    optimizer, rows = torch.optim.AdamW(model.parameters(), 2e-5), 2 * SITE_BATCH // size
    with quorate.distributed(model, optimizer, "diloco", period=4):
        for step in range(steps):
            optimizer.zero_grad()
            compute_loss(model, step, slice(rank * rows, (rank + 1) * rows)).backward()
            optimizer.step()
    loss = float(compute_loss(model, steps, slice(None)).detach())
    print(json.dumps({"loss": loss, "memory": read_memory("VmHWM") - before, "parameters": count}), flush=True)
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="a smaller model")
    parser.add_argument("--worker", nargs=3, type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    torch.set_num_threads(1)
    if options.worker:
        train(*options.worker)
        return
    os.environ["MALLOC_MMAP_THRESHOLD_"] = "65536"  # freed tensors leave the resident memory
    words = [256, 4, 8] if options.quick else [512, 8, 12]
    found = {}
    for size, row in ((2, "2 unsharded workers"), (4, "2 sites of 2 processes")):
        ranks = labs.run(__file__, words, size=size)
        found[size] = ranks[0]["loss"], max(each["memory"] for each in ranks)
        place = {"table": f"{ranks[0]['parameters'] / 1e6:.0f} million parameters, {words[2]} steps", "row": row}
        figure(f"{row}: loss", found[size][0], text=f"{found[size][0]:.5f}", column="loss", **place)
        figure(f"{row}: memory", found[size][1], unit="MB", column="memory per process", **place)
    figure("relative difference of the losses", abs(found[4][0] / found[2][0] - 1), 1e-4, at_least=False)
    figure("memory of a sharded process over an unsharded one", found[4][1] / found[2][1], 0.75, at_least=False)


if __name__ == "__main__":
    run(main)
