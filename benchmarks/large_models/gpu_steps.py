"""How busy `"auto"` keeps an emulated GPU, with 124 million parameters and steps of 100 ms at 1 Gbit/s.

Each emulated launch takes 5 µs plus its bytes at 1 TB/s, and copies to the host run at 12 GB/s. Operators, which
include views, and waits are the median of a step, less those of the script alone.

Reading: All figures come from an emulated GPU, and none from a real one. The model has 124 million parameters, a step
takes 100 ms, and the links have 1 Gbit/s. The host's code shares two cores with the emulation, so `auto` sends less
often than the link would allow.

"Computing" is the share of the time that the GPU spends in the script's own kernels. It is that of the worst worker in
steps 100 to 200, and is lower at the start of a run.

The last column is the error of the waiting time that `auto` prints, in percentage points. `auto` does not see the
waiting in a script's own all-reduce, so it errs more there.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import sys
import threading
from collections.abc import Callable
from contextlib import redirect_stderr
from io import StringIO
from statistics import median
from typing import Any

import torch
import torch.distributed as dist

import quorate
from benchmarks.support import gpt2_shapes, labs, rented_lab
from benchmarks.support.figures import figure, run
from tests import emulated_gpu

LINK = labs.NETWORKS["1gbit/0.1ms"]
PASSES_SECONDS = 0.096  # to which the optimizer adds 4 ms
_COUNTED = 40  # last steps, in which counting slows the host down
_ROUNDS = re.compile(r"(\d+) fragments?(?:, a round every (\d+) steps)?")
_REPORT = re.compile(r"steps (\d+) to (\d+): .* spent (\d+)% of")


class Printed(StringIO):
    """Standard error, which notes when the GPU has reached the last line."""

    def write(self, text: str) -> int:
        self.event = torch.cuda.current_stream().record_event(torch.cuda.Event(enable_timing=True))
        return super().write(text)


def count_work(take_step: Callable[[], None]) -> list[int]:
    """Return the operators, launches and waits of a step."""
    with emulated_gpu.record_work() as work:
        take_step()
    return [len(work.operators), len(work.launches), len(work.waits)]


def work(job: dict[str, Any]) -> None:
    """Train as one worker, and print what it has measured."""
    assert LINK is not None
    gpt2_shapes.emulate_gpu(LINK.bytes_per_second)
    model = gpt2_shapes.make_model("124 M", "cuda")
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    ends: list[torch.cuda.Event] = []

    def take_step() -> None:
        emulated_gpu.compute(PASSES_SECONDS)
        loss = torch.zeros((), device="cuda")
        optimizer.step()
        if job["reads_loss"] and dist.is_initialized():
            dist.all_reduce(loss)
        if job["reads_loss"]:
            loss.item()
        ends.append(torch.cuda.current_stream().record_event(torch.cuda.Event(enable_timing=True)))

    def find_share(first: int, last: int) -> float:
        """Return the share of the time from the end of one step to that of another in which the script computes."""
        return (last - first) * alone / ends[first].elapsed_time(ends[last])

    settings = {"federation": os.environ["INVITATION"], "workers": job["workers"]} if "INVITATION" in os.environ else {}
    if not settings:
        dist.init_process_group("nccl")
    for _ in range(8):
        take_step()
    torch.cuda.synchronize()
    alone = min(ends[number].elapsed_time(ends[number + 1]) for number in range(2, 7))
    own_work = count_work(take_step)
    del ends[:-1]
    steps = job["steps"]
    counts = []
    with redirect_stderr(Printed()) as printed, quorate.distributed(model, optimizer, "auto", **settings) as loop:
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), -10)  # as if it had a core of its own
        while loop.steps < steps:
            take_step()
        last = len(ends) - 1
        middle = printed.getvalue()
        counts = [count_work(take_step) for _ in range(_COUNTED)]
    torch.cuda.synchronize()
    ends[-1] = getattr(printed, "event", ends[-1])  # the last report includes the last average
    print(printed.getvalue(), file=sys.stderr)
    result = {
        "loss": 0.0,
        "share": find_share(last // 2, last),
        "cycle": max((int(count) * int(every or 1) for count, every in _ROUNDS.findall(middle)[-1:]), default=0),
        "work": [median(each) - own for each, own in zip(zip(*counts, strict=True), own_work, strict=True)],
        "printed": [
            [int(percent), 100 * (1 - find_share(int(first) - 1, int(stop)))]
            for first, stop, percent in _REPORT.findall(printed.getvalue())
        ],
    }
    print(json.dumps(result), flush=True)


def measure(netlab: str, transport: str, job: dict[str, Any]) -> list[Any]:
    """Return the results of all workers."""
    assert LINK is not None
    if transport == "process group":
        return labs.run(__file__, [json.dumps(job)], size=job["workers"], link=LINK, netlab=netlab)
    with rented_lab.start(netlab, __file__, [job] * job["workers"], LINK) as machines:
        return machines.finish()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="two workers in a process group")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    parser.add_argument("--worker", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work(options.worker)
        return
    netlab = rented_lab.require_lab(options.netlab)
    cases = [(transport, workers, False) for transport in ("process group", "federation") for workers in (2, 3)]
    cases += [("process group", 2, True), ("federation", 2, True)]
    for transport, workers, reads_loss in cases[:1] if options.quick else cases:
        results = measure(netlab, transport, {"workers": workers, "steps": 200, "reads_loss": reads_loss})
        row = f"{transport}, {workers} workers" + ", which read their loss" * reads_loss
        place = {"table": "emulated", "row": row}
        cycle = max(each["cycle"] for each in results)
        figure(f"{row}: cycle", cycle, unit="steps", column="whole model sent every", **place)
        share = 100 * min(each["share"] for each in results)
        figure(f"{row}: computing", share, 90, unit="%", column="computing", **place)
        for number, (column, goal) in enumerate((("operators", 200), ("launches", None), ("waits of the host", 1))):
            count = max(each["work"][number] for each in results)
            figure(f"{row}: {column}", count, goal, at_least=False, column=column, **place)
        if pairs := [pair for each in results for pair in each["printed"]]:
            error = max(abs(printed - emulated) for printed, emulated in pairs)
            column = "error of the printed waiting"
            figure(f"{row}: {column}", error, 5, at_least=False, unit="points", column=column, pairs=pairs, **place)


if __name__ == "__main__":
    run(main)
