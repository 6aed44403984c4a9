"""Overhead and scaling of parameter servers on real processes.

- A worker pushes 4 MB to a server and pulls 4 MB, over the connection that `parameter_server` uses: how does the median
  round trip, and the worker's CPU time, compare with bare gloo sending the same bytes? Blocks of both alternate.
- Four workers train 4 MB of parameters by servers on ranks of their own, on a shaped network of 200 Mbit/s: how much
  faster are two servers than one?
- A batch touches 10,000 rows of 17 numbers of a table: how many bytes travel for each byte of rows, up and down, and
  does a step on a table of 2**30 rows take longer than on one of 2**20?

Reading: The first two rows compare a worker's round trip to a parameter server with sending the same bytes by gloo,
PyTorch's CPU backend; 1 means no overhead. In the third, four workers train 4 MB of parameters, and the figure is a
ratio of step times. A step on a huge embedding table sends only the rows that its batch touches, and its time does not
depend on the size of the table.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn import functional

from benchmarks.support import labs, network
from benchmarks.support.figures import figure, quartiles, run
from quorate.core.prng import Rand
from quorate.engines import NullRecorder
from quorate.engines.processes.coroutines import drive
from quorate.engines.processes.node import ProcessNode
from quorate.engines.processes.process_group import group
from quorate.exchange.exchange import Exchange
from quorate.programs.parameter_server import parameter_server
from quorate.programs.sparse_server import sparse_server
from quorate.tasks import Data, Task
from quorate.tasks.embeddings import SparseTask
from quorate.tasks.embeddings.row_hashing import hashed_normal
from quorate.tasks.partitions.iid import iid
from quorate.tasks.sparse_clicks import log_odds
from quorate.training.embedding_training import SparseTraining
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

NUMBERS = 1_000_000  # float32: 4 MB
PUSH, PULL = 1, 2
LINK = labs.Link("200mbit", "100us", 25e6, 1e-4, "200 Mbit/s")
TABLE = {"table": "ratio", "column": "measured"}
WIDTH, FIELDS, FEATURES, SAMPLES = 17, 20, 60_000, 610  # a batch touches some 10,000 rows


def by_quorate(node: ProcessNode, trips: int) -> list[float]:
    """Return the seconds of each round trip."""
    x, clock = torch.ones(NUMBERS), torch.zeros(1, dtype=torch.int64)
    seconds = []

    async def worker() -> None:
        for _ in range(trips):
            began = time.perf_counter()
            coming = node.recv(1, (x, clock), PULL)
            await node.send(1, (x, clock), PUSH)
            await coming
            seconds.append(time.perf_counter() - began)

    async def server() -> None:
        answer = None
        for _ in range(trips):
            src, _ = await node.recv(None, (x, clock), PUSH)
            if answer is not None:
                await answer
            answer = node.send(src, (x, clock), PULL)
        if answer is not None:
            await answer

    drive(server() if node.rank else worker())
    return seconds


def by_gloo(node: ProcessNode, trips: int) -> list[float]:
    """Return the seconds of each round trip."""
    x, buffer = torch.ones(NUMBERS), torch.empty(NUMBERS)
    seconds = []
    for _ in range(trips):
        began = time.perf_counter()
        coming = dist.irecv(buffer, 1 - node.rank)
        if node.rank:
            coming.wait()
            dist.isend(x, 0).wait()
        else:
            dist.isend(x, 1).wait()
            coming.wait()
        seconds.append(time.perf_counter() - began)
    return seconds


def trips(node: ProcessNode, pairs: int, count: int) -> dict[str, object]:
    """Alternate blocks of both; return the worker's median seconds, and CPU seconds per trip, block by block."""
    ways: dict[str, Callable[[ProcessNode, int], list[float]]] = {"quorate": by_quorate, "gloo": by_gloo}
    told: dict[str, list[tuple[float, float]]] = {name: [] for name in ways}
    for way in ways.values():
        way(node, 5)
    for pair in range(pairs):
        for name in sorted(ways, reverse=pair % 2 == 0):
            dist.barrier()
            cpu = time.process_time()
            seconds = ways[name](node, count)
            cpu = (time.process_time() - cpu) / count
            told[name].append((statistics.median(seconds) if seconds else 0.0, cpu))
    return told


class Noted(NullRecorder):
    """Note when steps were done."""

    def __init__(self) -> None:
        self.times: list[float] = []

    def commit(self, *_: object) -> None:
        self.times.append(time.perf_counter())

    def seconds(self) -> float:
        """Return the median seconds of a step; the first ones are thrown away as warm-up."""
        skipped = len(self.times) // 4
        return statistics.median(b - a for a, b in zip(self.times[skipped:], self.times[skipped + 1 :], strict=False))


def dense(node: ProcessNode, servers: int, steps: int) -> float:
    """Return the median seconds of a step of four workers."""
    data = Data(torch.randn(8, 1000), torch.randn(8, 1000))
    task = Task(lambda: nn.Linear(1000, NUMBERS // 1000), functional.mse_loss, data, data)
    noted = node._recorder = Noted()
    sgd = Optimizer("sgd", {"lr": 0.01})
    made = Training(task, iid, node.size - servers, Rand(0))
    drive(
        parameter_server(node, made, Exchange(), optimizer=sgd, steps=steps, batch=1, servers=servers, colocated=False)
    )
    return noted.seconds()


def table(bits: int, steps: int) -> SparseTask:
    """Return a task in which features, some of them frequent, name distinct rows of a table of 2**bits."""
    names = torch.tensor(random.Random(bits).sample(range(2**bits), FEATURES))
    generator = torch.Generator().manual_seed(0)
    x = names[(FEATURES * torch.rand(SAMPLES * steps, FIELDS, generator=generator) ** 2.2).long()]
    data = Data(x, (torch.rand(len(x), generator=generator) < 0.2).float())
    return SparseTask(
        rows=2**bits,
        width=WIDTH,
        initial=lambda ids, rand: 0.01 * hashed_normal(ids, WIDTH, rand),
        model=log_odds,
        loss=functional.binary_cross_entropy_with_logits,
        train=data,
        test=Data(data.x[:10], data.y[:10]),
    )


def wire() -> int | None:
    """Return the bytes that this network namespace has sent and received; None on a shared loopback."""
    name = os.environ.get("GLOO_SOCKET_IFNAME", "lo")
    if name == "lo":
        return None
    line = next(line for line in Path("/proc/net/dev").read_text().splitlines() if line.strip().startswith(f"{name}:"))
    numbers = line.partition(":")[2].split()
    return int(numbers[0]) + int(numbers[8])


def sparse(node: ProcessNode, bits: int, steps: int) -> dict[str, float | None]:
    """Train a table; return the median seconds of a step, rows, and bytes per step at rank 0."""
    made = SparseTraining(table(bits, steps), iid, 1, Rand(0))
    rows = statistics.mean(len(made.batch(0, step, SAMPLES, 1).ids[0]) for step in range(0, steps, 5))
    noted = node._recorder = Noted()
    counted, before = node.trace.sent_bytes[node.rank], wire()
    adagrad = Optimizer("adagrad", {"lr": 0.1})
    held = drive(
        sparse_server(node, made, Exchange(), optimizer=adagrad, steps=steps, batch=SAMPLES, servers=1, colocated=False)
    )
    sent, after = torch.tensor([node.trace.sent_bytes[node.rank] - counted]), wire()
    dist.all_reduce(sent)
    last = held.ids.numel() * 8 + held.rows.numel() * 4  # rank 0 is given all rows at the end
    return {
        "seconds": noted.seconds() if node.rank == 0 else 0.0,
        "rows": rows,
        "bytes": (int(sent) - last) / steps,
        "wire": (after - before - last) / steps if after is not None and before is not None else None,
    }


def worker(what: str, first: int, second: int) -> None:
    """Do one measurement as one of the ranks; rank 0 prints a JSON line."""
    torch.set_num_threads(1)
    with group(timeout=120) as node:
        told: object
        if what == "trips":
            told = trips(node, first, second)
        elif what == "dense":
            told = dense(node, first, second)
        else:
            order = [(20, 25, 30), (30, 25, 20)]
            told = [{bits: sparse(node, bits, second) for bits in order[turn % 2]} for turn in range(first)]
        if node.rank == 0:
            print(json.dumps({"told": told}), flush=True)


def measure(size: int, netlab: str | None, *words: object) -> Any:
    """Run all ranks, on loopback or on a shaped network; return what rank 0 found."""
    link = None if netlab is None else LINK
    (line,) = labs.run(__file__, words, size=size, link=link, netlab=netlab, lab="qserver")
    return line["told"]


def report_trips(pairs: int, count: int) -> None:
    """Record what a round trip costs beside bare gloo."""
    got = measure(2, None, "trips", pairs, count)
    rows = {
        "round trip, p50": "time to push and pull 4 MB / time of bare gloo",
        "CPU of the worker": "CPU time to push and pull 4 MB / that of bare gloo",
    }
    for place, (name, row) in enumerate(rows.items()):
        ratios = [ours[place] / theirs[place] for ours, theirs in zip(got["quorate"], got["gloo"], strict=True)]
        ms = {way: 1e3 * statistics.median(each[place] for each in got[way]) for way in got}
        low, middle, high = quartiles(ratios)
        name = f"push and pull of 4 MB over gloo: {name}"
        figure(name, middle, 1.25, at_least=False, quartiles=[low, high], ms=ms, row=row, **TABLE)


def report_dense(netlab: str, steps: int) -> None:
    """Record what a second server brings."""
    one, two = (float(measure(4 + servers, netlab, "dense", servers, steps)) for servers in (1, 2))
    name, row = "2 servers over 1, four workers, 200 Mbit/s", "speed-up of two servers over one, 200 Mbit/s"
    figure(name, one / two, 1.7, seconds=[one, two], row=row, **TABLE)


def report_sparse(netlab: str | None, rounds: int, steps: int) -> None:
    """Record what a step on touched rows costs."""
    got = measure(2, netlab, "sparse", rounds, steps)
    ms = {bits: 1e3 * statistics.median(each[bits]["seconds"] for each in got) for bits in ("20", "25", "30")}
    rows = got[0]["30"]["rows"]
    ideal = 2 * rows * WIDTH * 4
    if netlab is not None:
        wired = statistics.median(each["30"]["wire"] for each in got) / ideal
        figure("bytes on the wire over those of rows, up and down", wired, 1.2, at_least=False, ms=ms)
        return
    name, row = (
        "bytes of a step over those of rows, up and down",
        "bytes sent per step / bytes of the table rows that the step uses",
    )
    figure(name, got[0]["30"]["bytes"] / ideal, 1.2, at_least=False, touched=rows, row=row, **TABLE)
    low, middle, high = quartiles([each["30"]["seconds"] / each["20"]["seconds"] for each in got])
    name, row = "seconds of a step, table of 2**30 over 2**20", "step time with 2^30 table rows / with 2^20 rows"
    figure(name, middle, 1.1, at_least=False, quartiles=[low, high], ms=ms, row=row, **TABLE)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="fewer and shorter blocks")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    parser.add_argument("--only", choices=["trips", "dense", "sparse"], help="one of the questions")
    parser.add_argument("--worker", nargs=3, metavar=("WHAT", "FIRST", "SECOND"), help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        worker(options.worker[0], int(options.worker[1]), int(options.worker[2]))
        return
    chosen, quick = [options.only] if options.only else ["trips", "dense", "sparse"], options.quick
    netlab = options.netlab or network.command()
    if netlab is None:
        print("the shaped network is left out: it needs root, iproute2 and the kernel's netem, or --netlab COMMAND")
    if "trips" in chosen:
        report_trips(*((5, 20) if quick else (15, 60)))
    if "dense" in chosen and netlab is not None:
        report_dense(netlab, 4 if quick else 16)
    if "sparse" in chosen:
        report_sparse(None, *((3, 20) if quick else (7, 60)))
        if netlab is not None and not quick:
            report_sparse(netlab, 7, 60)


if __name__ == "__main__":
    run(main)
