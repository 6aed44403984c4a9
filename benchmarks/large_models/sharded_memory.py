"""Training a model that exceeds the memory of one process.

38 layers of 1,024 x 1,024: 40 million parameters, which are 640 MB with Adam's state. Each process may allocate 550 MB
more than it begins with (RLIMIT_DATA, which also counts memory that is reserved and not touched). One process has no
room; two have, if they divide the model. Then, without a limit: the peak of resident memory above the start, over that
of one process with the whole model.

Takes about a minute; `--quick` leaves out `fully_shard`.

Reading: The model has 40 million parameters, which take 640 MB together with their gradients and Adam's state. That
exceeds the limit of one process, so it can only train if two processes divide it.

The peak memory is that of one process, in a second run without the limit. It is relative to the 646 MB of a single
process with the whole model. `sharded_sgd` runs with `shards = "parameters"`, and `fully_shard` is PyTorch's FSDP2.
"""

from __future__ import annotations

import argparse
import gc
import importlib
import json
import os
import resource
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.distributed import FileStore
from torch.nn import functional

from benchmarks.support.figures import figure
from benchmarks.support.figures import run as run_benchmark
from benchmarks.support.paths import python_command
from quorate.core.memory import return_large_tensors
from quorate.core.mesh import Mesh
from quorate.core.prng import Rand
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import join
from quorate.exchange.exchange import Exchange
from quorate.programs.pipeline import pipeline
from quorate.programs.sharded_sgd import sharded_sgd
from quorate.tasks import Data, Task
from quorate.tasks.partitions.iid import iid
from quorate.tasks.units import Units
from quorate.training.optimizer import Optimizer
from quorate.training.splitting.divided_training import DividedTraining

WIDTH, LAYERS, SAMPLES, STEPS = 1024, 38, 32, 3
LIMIT = 550  # MB
SIZES = {"one process": 1, "sharded_sgd": 2, "pipeline": 2, "fully_shard": 2}
TITLES = {
    "one process": "one process, torch",
    "sharded_sgd": "2 processes, `sharded_sgd`",
    "pipeline": "2 processes, `pipeline`",
    "fully_shard": "2 processes, `fully_shard` of torch",
}


def layer() -> nn.Module:
    """Build one of the equal layers."""
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.ReLU())


def by_script(rank: int, size: int) -> None:
    """Train by a script on torch alone; with two processes, by `fully_shard`."""
    generator = torch.Generator().manual_seed(rank)
    x, y = torch.randn(SAMPLES, WIDTH, generator=generator), torch.arange(SAMPLES)
    layers = [layer() for _ in range(LAYERS)]
    if size == 1:
        model: nn.Module = nn.Sequential(*layers)
    else:
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard

        mesh = init_device_mesh("cpu", (size,))
        model = fully_shard(nn.Sequential(*(fully_shard(each, mesh=mesh) for each in layers)), mesh=mesh)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    for _ in range(STEPS):
        optimizer.zero_grad()
        functional.cross_entropy(model(x), y).backward()
        optimizer.step()


def by_program(node: ProcessNode, name: str) -> None:
    """Train by one of Quorate's programs."""
    copies = 1 if name == "pipeline" else node.size
    data = Data(torch.randn(SAMPLES * copies, WIDTH), torch.arange(SAMPLES * copies))
    task = Task(
        Units({str(each): layer for each in range(LAYERS)}),
        functional.cross_entropy,
        data,
        Data(data.x[:1], data.y[:1]),
    )
    training = DividedTraining(task, iid, copies, Rand(0))
    settings: dict[str, Any] = {"optimizer": Optimizer("adamw", {"lr": 1e-3}), "steps": STEPS, "batch": SAMPLES}
    program: Any = (
        partial(sharded_sgd, shards="parameters") if name == "sharded_sgd" else partial(pipeline, mesh=Mesh())
    )
    node.run(program(node, training, Exchange(), **settings))


def memory(field: str) -> float:
    """Return a figure of this process's memory in MB."""
    return int(Path("/proc/self/status").read_text().split(f"{field}:")[1].split()[0]) / 1024


def worker(way: str, limit: int, rank: int, store: str) -> None:
    """Train as one of the processes, and print the peak of memory."""
    torch.set_num_threads(1)
    size = SIZES[way]
    rest = join(rank, size, FileStore(store, size), "127.0.0.1", "cpu", 60)
    node = ProcessNode(store=rest, timeout=60)
    if way == "fully_shard":
        importlib.import_module("torch.distributed.fsdp")  # before the limit is set
    torch.optim.AdamW([torch.zeros(1, requires_grad=True)])
    gc.collect()
    if way == "sharded_sgd":
        return_large_tensors()  # as `quorate run` does
    if limit:
        most = int(memory("VmData") + limit) << 20
        resource.setrlimit(resource.RLIMIT_DATA, (most, resource.getrlimit(resource.RLIMIT_DATA)[1]))
    Path("/proc/self/clear_refs").write_text("5")  # the peak starts anew
    before = memory("VmRSS")
    try:
        if way in ("sharded_sgd", "pipeline"):
            by_program(node, way)
        else:
            by_script(rank, size)
    except (RuntimeError, MemoryError) as error:
        print(json.dumps({"error": str(error).splitlines()[0][:200]}), flush=True)
        os._exit(1)  # the other process waits for this one
    print(json.dumps({"peak": memory("VmHWM") - before}), flush=True)
    os._exit(0)


def run(way: str, limit: int) -> list[dict[str, Any]]:
    """Return what each process of a way prints."""
    with tempfile.TemporaryDirectory() as folder:
        command = [*python_command(__file__), "--worker", way, str(limit)]
        environment = os.environ | {"OMP_NUM_THREADS": "1", "TORCH_CPP_LOG_LEVEL": "ERROR"}
        processes = [
            subprocess.Popen(
                [*command, str(rank), f"{folder}/store"],
                env=environment,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
            )
            for rank in range(SIZES[way])
        ]
        try:
            printed = [each.communicate(timeout=300) for each in processes]
        finally:
            for each in processes:  # none outlives this one
                each.kill()
    lines = [[line for line in out.splitlines() if line.startswith("{")] for out, _ in printed]
    return [
        json.loads(found[-1]) if found else {"error": errors.strip()[-200:] or "ended"}
        for found, (_, errors) in zip(lines, printed, strict=True)
    ]


def main() -> None:
    """Print a line for each way."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="without fully_shard")
    parser.add_argument("--worker", nargs=4, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        way, limit, rank, store = options.worker
        worker(way, int(limit), int(rank), store)
        return
    whole = 0.0
    for way in [each for each in SIZES if each != "fully_shard" or not options.quick]:
        limited, free = run(way, LIMIT), run(way, 0)
        errors = [each["error"] for each in limited if "error" in each]
        failed = min(errors, key=lambda text: "memory" not in text, default=None)  # the others lost this one
        lacks = failed is not None and "memory" in failed
        outcome = "trains" if failed is None else "out of memory" if lacks else "fails"
        place = {
            "table": "method",
            "row": TITLES[way],
            "column": f"with a limit of {LIMIT} MB per process",
            "text": outcome,
        }
        if way in ("sharded_sgd", "pipeline"):
            figure(f"{way} trains with {LIMIT} MB a process", float(failed is None), 1.0, why=failed, **place)
        else:
            figure(f"{way} lacks memory with {LIMIT} MB a process", float(lacks), 1.0, why=failed, **place)
        if any("error" in each for each in free):
            print(f"{way}: {free}", file=sys.stderr)
            continue
        peak = max(each["peak"] for each in free)
        whole = whole or peak
        target = 0.65 if way == "sharded_sgd" else None
        place = {"table": "method", "row": TITLES[way], "column": "relative peak memory"}
        what = f"peak of {way} over that of one process"
        figure(what, peak / whole, target, at_least=False, peak_mb=round(peak), **place)


if __name__ == "__main__":
    run_benchmark(main)
