"""What the rounds of `federation=` cost the server and a worker, with the tensors of GPT-2.

Reading: Server and workers exchange the tensors of GPT-2 over TLS. The row names the program, the codec, the millions
of parameters and the workers. Emulated GPUs send zeros.

Times are CPU time for one exchange, per parameter. The server's is also divided by the number of workers, and a
worker's is that of its training thread.

Copies are peak memory in multiples of the model's size. The server's are counted above an idle server, and a worker's
above the script without Quorate.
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
from statistics import median
from typing import Any

import psutil
import torch

import quorate
from benchmarks.federations.federation import free_port
from benchmarks.support import gpt2_shapes
from benchmarks.support.figures import figure, run
from benchmarks.support.paths import ROOT, python_command
from quorate.network.identity import provisioning

CYCLE = 4  # steps in which the whole model is exchanged once
WARM_UP, TIMED = 1, 3  # cycles
PROGRAMS = {
    "`streaming_sgd`, `int2`": {"program": "streaming_sgd", "fragments": CYCLE, "overlap": 2},
    "`diloco`, `int8`": {"program": "diloco", "period": CYCLE, "overlap": 2},
}


def read_memory(name: str, pid: int | str = "self") -> int:
    """Return the bytes of a line of a process's status, such as VmHWM for its peak."""
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return 1024 * int(next(line for line in lines if line.startswith(name)).split()[1])


def work(job: dict[str, Any]) -> None:
    """Train as one worker, and print its costs and the server's."""
    torch.set_num_threads(1)
    if job["device"] == "cuda":
        gpt2_shapes.emulate_gpu()
    model = gpt2_shapes.make_model(job["size"], job["device"])
    optimizer = torch.optim.SGD(model.parameters(), 1e-4, foreach=True)
    server = psutil.Process(job["server"])
    inside = []
    optimizer.register_step_post_hook(lambda *_: inside.append(time.thread_time()))  # it precedes the loop's hook

    def take_cycle() -> float:
        seconds = 0.0
        for _ in range(CYCLE):
            optimizer.step()
            seconds += time.thread_time() - inside[-1]
        return seconds

    take_cycle()
    alone = read_memory("VmRSS")
    settings = PROGRAMS[job["program"]] | {"federation": job["invitation"], "workers": job["workers"]}
    with quorate.distributed(model, optimizer, **settings):
        for _ in range(WARM_UP):
            take_cycle()
        before = sum(server.cpu_times()[:2])
        seconds = median(take_cycle() for _ in range(TIMED))
        server_seconds = (sum(server.cpu_times()[:2]) - before) / TIMED
    print(json.dumps({"seconds": seconds, "memory": read_memory("VmHWM") - alone, "server_seconds": server_seconds}))


def measure(script: str, job: dict[str, Any], folder: Path) -> dict[str, float]:
    """Run a federation; return the median of the workers' results, with the server's memory and written bytes."""
    provisioning.init(folder / "net", hosts=["127.0.0.1"], port=free_port(), control_port=free_port())
    invitations = [folder / f"w{number}.json" for number in range(job["workers"])]
    for path in invitations:
        provisioning.invite(folder / "net", path.stem, path)
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT), "PYTHONWARNINGS": "ignore"}
    words = [sys.executable, "-m", "quorate", "federation", "serve", "--identity", "net", "--out", "run"]
    processes = [server := subprocess.Popen(words, cwd=folder, env=environment, stdout=subprocess.DEVNULL)]
    try:
        status = folder / "run" / "run.json"
        while server.poll() is None and not (status.exists() and '"control"' in status.read_text()):
            time.sleep(0.1)
        idle = read_memory("VmRSS", server.pid)
        for path in invitations:
            own = json.dumps(job | {"invitation": str(path), "server": server.pid})
            command = [*python_command(script), "--worker", own]
            processes.append(subprocess.Popen(command, cwd=folder, env=environment, stdout=subprocess.PIPE))
        results = [json.loads(each.communicate()[0]) for each in processes[1:]]
        usage = os.wait4(server.pid, 0)[2]
    finally:
        for each in processes:
            each.kill()
    found = {name: median(each[name] for each in results) for name in results[0]}
    found["memory"] = max(each["memory"] for each in results)
    return found | {"server_memory": 1024 * usage.ru_maxrss - idle, "written": 512 * usage.ru_oublock}


def time_addition(entries: int) -> float:
    """Return the seconds of one `add_` over a model."""
    torch.set_num_threads(1)
    first, second = torch.ones(entries), torch.ones(entries)
    seconds = []
    for _ in range(5):
        began = time.thread_time()
        first.add_(second)
        seconds.append(time.thread_time() - began)
    return median(seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="two workers with 31 million parameters")
    parser.add_argument("--only", type=int, nargs="+", help="the numbers of some rows, from 0")
    parser.add_argument("--worker", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work(options.worker)
        return
    streaming = next(iter(PROGRAMS))
    cases = [(program, "124 M", workers) for program in PROGRAMS for workers in (2, 3, 8)] + [(streaming, "355 M", 8)]
    cases = [cases[each] for each in options.only] if options.only else cases
    if options.quick:
        cases = [(streaming, "31 M", 2)]
    entries = {size: sum(torch.Size(each).numel() for each in gpt2_shapes.list_shapes(size)) for _, size, _ in cases}
    smallest = min(entries.values())
    place = {"table": "for comparison", "row": "one `add_` over the model", "column": "time"}
    figure("one add_", 1e9 * time_addition(smallest) / smallest, unit="ns", **place)
    for program, size, workers in cases:
        job = {"program": program, "size": size, "workers": workers, "device": "cpu" if workers < 8 else "cuda"}
        with tempfile.TemporaryDirectory() as folder:
            found = measure(__file__, job, Path(folder))
        row = f"{program}, {size}, {workers} {'workers' if job['device'] == 'cpu' else 'emulated GPUs'}"
        count = entries[size]
        columns = [
            ("server's time", 1e9 * found["server_seconds"] / count / workers, 3, "ns"),
            ("server's copies", found["server_memory"] / (4 * count), 4, ""),
        ]
        columns.append(("worker's time", 1e9 * found["seconds"] / count, 2, "ns"))
        if job["device"] == "cpu":
            columns.append(("worker's further copies", found["memory"] / (4 * count), 4, ""))
        for column, value, goal, unit in columns:
            place = {"table": "rounds", "row": row, "column": column}
            figure(f"{row}: {column}", value, goal, at_least=False, unit=unit, **place)
        figure(f"{row}: copies written to disk", found["written"] / (4 * count))


if __name__ == "__main__":
    run(main)
