"""What the rounds of `federation=` cost each process of a node whose model FSDP2 shards.

Reading: Two nodes exchange a model of 50 million float32 parameters (201 MB) through a server. One node uploads its
initial model, and the other one downloads it. Both evaluate once within `loop.averaged()`, and get the last model.

Each figure is that of the process with the highest one. Memory is the peak above the script without Quorate, in
multiples of the whole model, with `MALLOC_MMAP_THRESHOLD_=65536`. The bytes are those that a process sends to the other
processes of its node, or receives from them, for one exchange of the whole model.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import quorate
from benchmarks.federations.federation import free_port
from benchmarks.federations.host_costs import CYCLE, PROGRAMS, read_memory
from benchmarks.support.figures import figure, run
from benchmarks.support.paths import ROOT, python_command
from quorate.core.messages import size_in_bytes
from quorate.engines.processes.node import ProcessNode
from quorate.exchange.codecs.common.properties import load_cpu_kernels
from quorate.loops.federation.setup import Settings
from quorate.network.identity import provisioning

WIDTH, LAYERS, NODES, CYCLES = 1024, 48, 2, 2
MODEL_BYTES = 4 * LAYERS * WIDTH * WIDTH
COLUMNS = {
    "memory": ("memory, in models", "", MODEL_BYTES),
    "bytes": ("bytes within the node, in models", "", MODEL_BYTES),
    "seconds": ("CPU time", "s", 1),
}


def count_traffic() -> list[int]:
    """Return a list to which each message within the node adds its bytes."""
    sizes: list[int] = []

    def wrap(name: str, count: Any) -> None:
        call = getattr(ProcessNode, name)

        def counted(node: ProcessNode, *arguments: Any) -> Any:
            sizes.append(count(node.rank, *arguments))
            return call(node, *arguments)

        setattr(ProcessNode, name, counted)

    def count_others(rank: int, *directions: Any) -> int:
        return sum(size_in_bytes(each) for messages in directions for peer, each in enumerate(messages) if peer != rank)

    wrap("send", lambda rank, peer, message: size_in_bytes(message))
    wrap("recv", lambda rank, peer, like: size_in_bytes(like))
    wrap("all_to_all", count_others)
    return sizes


def work(job: dict[str, Any]) -> None:
    """Train as one process of a node, and print its costs."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"tcp://127.0.0.1:{job['port']}", rank=job["rank"], world_size=job["shards"])
    torch.manual_seed(job["node"])
    model = fully_shard(nn.Sequential(*(fully_shard(nn.Linear(WIDTH, WIDTH, bias=False)) for _ in range(LAYERS))))
    for each in model.parameters():
        each.grad = each.detach().clone()
    optimizer = torch.optim.SGD(model.parameters(), 1e-4)
    optimizer.step()
    # The compiler's memory does not depend on the model, and would hide what does.
    codec = Settings(program="streaming_sgd").build_exchanges()[0].codec
    load_cpu_kernels(codec, torch.zeros(1).expand(MODEL_BYTES // 4))
    traffic = count_traffic()
    Path("/proc/self/clear_refs").write_text("5")  # the peak starts anew
    alone = read_memory("VmRSS")
    settings = PROGRAMS[job["program"]] | {"federation": job["invitation"], "workers": NODES, "timeout": 600}
    with quorate.distributed(model, optimizer, **settings) as loop:
        for _ in range(2 * CYCLE):
            optimizer.step()
        traffic.clear()
        began = time.thread_time()
        for _ in range(CYCLES * CYCLE):
            optimizer.step()
        costs = {"seconds": (time.thread_time() - began) / CYCLES, "bytes": sum(traffic) / CYCLES}
        with loop.averaged():
            pass
    print(json.dumps(costs | {"memory": read_memory("VmHWM") - alone}))
    dist.destroy_process_group()


def measure(program: str, shards: int, folder: Path, is_timed: bool) -> list[dict[str, float]]:
    """Run a federation, and return the costs of each process."""
    provisioning.init(folder / "net", hosts=["127.0.0.1"], port=free_port(), control_port=free_port())
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT)}
    if not is_timed:
        environment["MALLOC_MMAP_THRESHOLD_"] = "65536"
    words = [sys.executable, "-m", "quorate", "federation", "serve", "--identity", "net", "--out", "run"]
    words += ["--address", "127.0.0.1"]
    processes = [subprocess.Popen(words, cwd=folder, env=environment, stdout=subprocess.DEVNULL)]
    try:
        for node in range(NODES):
            path = folder / f"w{node}.json"
            provisioning.invite(folder / "net", path.stem, path)
            job = {"program": program, "shards": shards, "node": node, "port": free_port(), "invitation": str(path)}
            for rank in range(shards):
                command = [*python_command(__file__), "--worker", json.dumps(job | {"rank": rank})]
                processes.append(subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE))
        return [json.loads(each.communicate()[0].splitlines()[-1]) for each in processes[1:]]
    finally:
        for each in processes:
            each.kill()


def main() -> None:
    """Print the figures of each program and number of shards."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="only `streaming_sgd`")
    parser.add_argument("--shards", type=int, nargs="+", default=[2, 4], help="the processes of a node")
    parser.add_argument("--time", action="store_true", help="CPU time in place of memory, with glibc's usual settings")
    parser.add_argument("--worker", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work(options.worker)
        return
    for program in list(PROGRAMS)[:1] if options.quick else PROGRAMS:
        for shards in options.shards:
            with tempfile.TemporaryDirectory() as folder:
                costs = measure(program, shards, Path(folder), options.time)
            row = f"{program}, {shards} shards"
            for key in ("seconds",) if options.time else ("memory", "bytes"):
                column, unit, scale = COLUMNS[key]
                values = [round(each[key] / scale, 3) for each in costs]
                figure(f"{row}: {column}", max(values), unit=unit, table="run", row=row, column=column, each=values)


if __name__ == "__main__":
    run(main)
