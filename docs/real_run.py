"""Draws the plot of "How it works": `python -m docs.real_run`, in a clone, with QUORATE_DATA.

It trains the benchmarks' workload `vae` in one process, and then in eight, which are connected by loopback.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import torch

import quorate
from benchmarks.support.ordinary_workloads import Vae

PLOT = Path(__file__).with_name("diagrams") / "real-run.svg"
STEPS, WORKERS = 900, 8
SETTINGS = {"fragments": 2, "codec": "int2", "scatter": True, "adaptive_rate": True}
"""What "auto" chooses at a budget of 4 bits. With fixed settings, the result does not depend on the machine's load."""
ALONE, TOGETHER = "#777777", "#2f6fae"

Curves = dict[str, list[float]]


def train() -> Curves:
    """Return the clock and the gain of each step, and the held-out loss after some of them."""
    torch.manual_seed(0)
    work = Vae()
    curves: Curves = {"clock": [], "gain": [], "validated": [], "loss": []}
    with quorate.distributed(work.model, work.optimizer, "streaming_sgd", **SETTINGS) as loop:
        for count in quorate.split_work(range(1, STEPS + 1)):
            work.optimizer.zero_grad()
            loss = work.loss(torch.randint(work.rows, (work.batch,)))
            loss.register_hook(lambda _, count=count: curves["clock"].append(count))  # which a repeat does not call
            loss.backward()
            work.optimizer.step()
            if curves["clock"][-1] == count:
                curves["gain"].append(loop.gain if loop else 1.0)
            if count % 50 == 0:
                work.model.eval()
                with torch.no_grad():
                    curves["loss"].append(float(work.metric()))
                work.model.train()
                curves["validated"].append(len(curves["clock"]))
    return curves


def run(workers: int) -> Curves:
    """Return the curves of a training in new processes."""
    launcher = [sys.executable]
    if workers > 1:
        launcher += ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node", str(workers)]
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "curves.json")
        subprocess.run([*launcher, "-m", "docs.real_run", file], check=True)
        curves: Curves = json.loads(file.read_text())
    return curves


def draw(alone: Curves, together: Curves) -> None:
    """Write the plot."""
    from matplotlib import pyplot

    pyplot.rcParams.update({"svg.fonttype": "none", "axes.spines.top": False, "axes.spines.right": False})
    figure, (gain, by_step, by_clock) = pyplot.subplots(1, 3, figsize=(10, 3), layout="constrained")
    gain.plot(range(1, len(together["gain"]) + 1), together["gain"], color=TOGETHER)
    gain.set(title="Gain of eight workers", xlabel="step", ylim=(0, WORKERS))
    for curves, label, colour in ((alone, "one machine", ALONE), (together, "eight workers", TOGETHER)):
        clocks = [curves["clock"][int(each) - 1] for each in curves["validated"]]
        by_step.plot(curves["validated"], curves["loss"], color=colour, label=label)
        by_clock.plot(clocks, curves["loss"], color=colour)
    by_step.set(title="Held-out loss by step", xlabel="step")
    by_step.legend(frameon=False)
    by_clock.set(title="Held-out loss by the clock", xlabel="clock")
    figure.savefig(PLOT, metadata={"Date": None})


def main() -> None:
    """Draw the plot; with a file as the argument, train, and write the curves there."""
    if len(sys.argv) > 1:
        curves = train()
        if os.environ.get("RANK", "0") == "0":
            Path(sys.argv[1]).write_text(json.dumps(curves))
        return
    alone = run(1)
    together = run(WORKERS)
    draw(alone, together)
    for name, curves in (("one machine", alone), ("eight workers", together)):
        print(f"{name}: {len(curves['clock'])} steps, held-out loss {curves['loss'][-1]:.1f}")


if __name__ == "__main__":
    main()
