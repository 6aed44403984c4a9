"""The time and the memory that one worker needs to code and decode a gradient, beside PowerSGD.

Reading: The gradient has the shapes of GPT-2 and random entries. For the smaller one, each side of each tensor is
shortened by the same factor. One process on one core plays one worker of n. It encodes its gradient and writes a
message for each owner. As an owner, it averages n messages; then it reads the n means and decodes them. The other
workers are simulated by copies of its own messages, so nothing is sent.

Its steps alternate with those of PyTorch's `powerSGD_hook` of rank 8 on the same core. That hook has DDP's buckets of
25 MB and a group of one process, so it sends nothing either, and its time leaves out the sums of its all-reduce. The
times are means of the steps after the first eight. Their number is a multiple of four, since the code updates its axes
in every fourth step. The memory is the process's peak during the first eight steps, beyond the gradient itself.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from itertools import product
from pathlib import Path
from statistics import mean

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook

from benchmarks.support.figures import figure, run
from benchmarks.support.forked_machines import FORK
from benchmarks.support.gpt2_shapes import list_shapes
from quorate.exchange.coded import messages
from quorate.exchange.coded.buckets import BITS, divide_model, make_buckets

_MILLIONS = 124  # of GPT-2's weights
_FIRST_STEPS, _PERIOD = 8, 4
_RANK = 8
_DDP_BUCKET = 25 * 2**20 // 4  # entries
_MOST_COPIES = 3
_NOISE = 1 << 20  # entries, which are repeated, since drawing all would take longer than coding them


class Gradient:
    """Tensors that are views of one vector, as DDP's are."""

    def __init__(self, millions: float) -> None:
        factor = (millions / _MILLIONS) ** 0.5
        self.shapes = [torch.Size(max(1, round(side * factor)) for side in each) for each in list_shapes("124 M")]
        sizes = [each.numel() for each in self.shapes]
        self.flat = torch.zeros(sum(sizes))
        self.tensors = [part.view(shape) for part, shape in zip(self.flat.split(sizes), self.shapes, strict=True)]
        self._noise = torch.empty(2 * _NOISE)
        self.draw()

    def draw(self) -> None:
        """Replace the entries by new random ones."""
        self._noise.normal_()
        for part in self.flat.split(_NOISE):
            start = int(torch.randint(_NOISE, ()))
            part.copy_(self._noise[start : start + len(part)])


class Worker:
    """The first of some workers with Quorate's code."""

    def __init__(self, gradient: Gradient, workers: int, bits: int) -> None:
        self._tensors = gradient.tensors
        self._workers = workers
        self._buckets = make_buckets(divide_model(gradient.shapes), bits, gradient.flat)
        self._owners = [messages.Owner() for _ in self._buckets]
        self._messages: list[list[bytes]] = []

    def encode(self) -> None:
        """Write each bucket's message for each owner."""
        self._messages = [
            messages.write(each.format, each.encode(self._tensors.__getitem__), self._workers) for each in self._buckets
        ]

    def average(self) -> None:
        """Average this worker's share of each bucket."""
        for bucket, owner, written in zip(self._buckets, self._owners, self._messages, strict=True):
            share = messages.find_share(bucket.format, 0, self._workers)
            written[0] = owner.average(share, [written[0]] * self._workers)

    def decode(self) -> None:
        """Replace the gradient by the owners' means."""
        for bucket, means in zip(self._buckets, self._messages, strict=True):
            bucket.decode(messages.read(bucket.format, means), self._tensors.__getitem__)


class _DdpBucket:
    """What PowerSGD's hook uses of a `GradBucket`, which only DDP can construct."""

    def __init__(self, index: int, flat: Tensor, tensors: Sequence[Tensor], is_last: bool) -> None:
        self.index = lambda: index
        self.buffer = lambda: flat
        self.gradients = lambda: tensors
        self.is_last = lambda: is_last


class PowerSgd:
    """PyTorch's hook in a group of one process."""

    def __init__(self, gradient: Gradient) -> None:
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
        self._state = powerSGD_hook.PowerSGDState(None, _RANK, start_powerSGD_iter=2)
        self._state.start_powerSGD_iter = 0
        groups: list[list[Tensor]] = [[]]
        for tensor in gradient.tensors:
            if sum(each.numel() for each in groups[-1]) >= _DDP_BUCKET:
                groups.append([])
            groups[-1].append(tensor)
        parts = gradient.flat.split([sum(each.numel() for each in group) for group in groups])
        self._buckets = [
            _DdpBucket(index, parts[index], group, group is groups[-1]) for index, group in enumerate(groups)
        ]

    def step(self) -> None:
        """Compress and decompress the gradient."""
        for bucket in self._buckets:
            powerSGD_hook.powerSGD_hook(self._state, bucket).wait()


def _read_bytes(name: str) -> int:
    """Return a figure of this process's memory."""
    return 1024 * int(re.findall(rf"{name}:\s*(\d+)", Path("/proc/self/status").read_text())[0])


def _time(work: Callable[[], None]) -> float:
    began = time.perf_counter()
    work()
    return time.perf_counter() - began


def measure(millions: float, workers: int, bits: int, steps: int) -> dict[str, float]:
    """Return the seconds of each part of a step, and the peak memory in copies of the gradient. Needs a new process."""
    os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
    torch.set_num_threads(1)
    torch.manual_seed(0)
    gradient = Gradient(millions)
    before = _read_bytes("VmRSS") - _read_bytes("RssFile")  # without the code of libraries
    worker = Worker(gradient, workers, bits)
    parts = {"encode": worker.encode, "average": worker.average, "decode": worker.decode}
    for _ in range(_FIRST_STEPS):
        gradient.draw()
        for work in parts.values():
            work()
    copies = (_read_bytes("VmHWM") - _read_bytes("RssFile") - before) / gradient.flat.nbytes
    rival = PowerSgd(gradient)
    rival.step()  # which allocates its state
    seconds: dict[str, list[float]] = {name: [] for name in (*parts, "PowerSGD")}
    for _ in range(steps):
        gradient.draw()
        for name, work in parts.items():
            seconds[name].append(_time(work))
        gradient.draw()
        seconds["PowerSGD"].append(_time(rival.step))
    return {"copies": copies} | {name: mean(each) for name, each in seconds.items()}


def _record(row: str, found: dict[str, float], is_whole: bool) -> None:
    """Record one row; the goals are those of the whole GPT-2."""
    place = {"table": "weights, workers and bits", "row": row}
    ours = found["encode"] + found["average"] + found["decode"]
    for column, seconds in [*found.items(), ("Quorate", ours)]:
        if column != "copies":
            figure(f"{row}: {column}", 1000 * seconds, unit="ms", column=column, **place)
    goals = {
        "time over PowerSGD's": (ours / found["PowerSGD"], 1.0),
        "memory in copies of the gradient": (found["copies"], _MOST_COPIES),
    }
    for column, (value, goal) in goals.items():
        figure(f"{row}: {column}", value, goal if is_whole else None, at_least=False, column=column, **place)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="a million weights and eight workers")
    parser.add_argument("--millions", nargs="+", type=float, default=[124.0, 12.4], help="of weights")
    parser.add_argument("--workers", nargs="+", type=int, default=[2, 8, 32])
    parser.add_argument("--bits", nargs="+", type=int, choices=BITS, default=[BITS[0]])
    parser.add_argument("--steps", type=int, choices=range(_PERIOD, 33, _PERIOD), default=_PERIOD, help="timed ones")
    parser.add_argument("--store", type=Path, help="file that keeps finished runs, so that a series can continue")
    options = parser.parse_args()
    if options.quick:
        vars(options).update(millions=[1.0], workers=[8])
    results = {}
    if options.store is not None and options.store.exists():
        results = dict(map(json.loads, options.store.read_text().splitlines()))
    for millions, workers, bits in product(options.millions, options.workers, options.bits):
        key = json.dumps([millions, workers, bits, options.steps])
        if key not in results:
            with ProcessPoolExecutor(1, FORK) as process:
                results[key] = process.submit(measure, millions, workers, bits, options.steps).result()
            if options.store is not None:
                with options.store.open("a") as file:
                    print(json.dumps([key, results[key]]), file=file)
        _record(f"{millions:g} million, {workers} workers, `bits={bits}`", results[key], millions == _MILLIONS)


if __name__ == "__main__":
    run(main)
