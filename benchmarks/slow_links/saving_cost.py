"""What a validation and a checkpoint every 100 steps cost two machines on a slow link, above one machine's cost.

Rank 0 validates and saves in every other window of 10 steps. The cost is the median time of these windows less that of
the others, so it includes any later waiting.

Reading: Two machines train a GPT of 5 million parameters at an emulated 100 Mbit/s, with steps padded to 0.27 s. Every
100 steps, the first one validates and saves the model, within the context that the row names. The table shows how much
longer the run takes for that. The time that one machine would spend on validating and saving is subtracted.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import time
from contextlib import nullcontext
from pathlib import Path
from statistics import median
from typing import Any

import torch
import torch.distributed as dist

import quorate
from benchmarks.support import labs, rented_lab
from benchmarks.support.figures import figure, run
from benchmarks.support.second_machine_jobs import LENGTH, Gpt
from benchmarks.support.small_gpt import compute_loss

LINK = labs.Link("100mbit", "10ms", 12.5e6, 1e-2, "100 Mbit/s")
STEP_SECONDS = 0.27
WINDOW = 10  # steps
PERIOD = 100  # steps between two checkpoints of a script


def work(repeats: int, folder: Path) -> None:
    """Train as one rank; rank 0 prints the seconds that each way to save adds."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    model = Gpt(width=320, heads=5)
    optimizer = torch.optim.AdamW(model.parameters(), 3e-4, fused=True)
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(1 + rank)

    def compute(rows: int) -> torch.Tensor:
        text = torch.randint(256, (rows, LENGTH + 1))
        return compute_loss(model.predict(text[:, :-1]), text[:, 1:])

    def time_window(context: Any = None) -> float:
        began = time.perf_counter()
        if context is not None:
            with context(), torch.no_grad():
                if rank == 0:
                    state = {"loss": compute(16), "model": model.state_dict(), "optimizer": optimizer.state_dict()}
                    torch.save(state, folder / "checkpoint.pt")
        for _ in range(WINDOW):
            due = time.perf_counter() + STEP_SECONDS
            optimizer.zero_grad()
            compute(1).backward()
            time.sleep(max(0.0, due - time.perf_counter()))
            optimizer.step()
        return time.perf_counter() - began

    def time_saving(context: Any) -> float:
        return median(time_window(context) - time_window() for _ in range(repeats))

    time_window()
    seconds = {"alone": time_saving(nullcontext)}
    with quorate.distributed(model, optimizer, "auto") as loop:
        time_window()
        seconds |= {"common": time_saving(loop.common), "checkpoint": time_saving(loop.checkpoint)}
        seconds["step"] = time_window() / WINDOW
    if rank == 0:
        print(json.dumps(seconds), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="one checkpoint of each kind, where there are five")
    parser.add_argument("--netlab", help="command that lays out a shaped network; default: network.py")
    parser.add_argument("--worker", type=int, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        with tempfile.TemporaryDirectory() as folder:
            work(options.worker, Path(folder))
        return
    netlab = rented_lab.require_lab(options.netlab)
    (seconds,) = labs.run(__file__, [1 if options.quick else 5], size=2, link=LINK, netlab=netlab)
    for name, goal in (("common", 3), ("checkpoint", None)):
        share = 100 * (seconds[name] - seconds["alone"]) / (PERIOD * seconds["step"])
        place = {"table": "within", "row": f"`loop.{name}()`", "column": "further time"}
        figure(f"{name}: further time", share, goal, at_least=False, unit="%", seconds=seconds, **place)


if __name__ == "__main__":
    run(main)
