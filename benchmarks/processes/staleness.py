"""Bounded staleness with slow workers.

Four workers and a server train a classifier of digits. Either one worker is always four times as slow, or every worker
is slow at times (the seconds of each computation are exponentially distributed). The parameter server lets them drift
apart by at most s steps, for s in 0, 1, 3, 10 and inf. Per s: the time until the test loss is at 0.35, and the share of
that time that the workers that are not always slow waited; on the simulator's clock, and on real processes, whose
computing is a pause of the same length so that the cores do not matter. Repeats on real processes go through all s in
turn. `--quick` compares s = 0 with s = inf.

Reading: Four workers train a digit classifier with a parameter server, on the simulator or as real processes, and may
drift apart by at most s steps. In the first table one worker is always four times as slow; in the second, the step
times of all workers are random. Each cell gives the time to a test loss of 0.35, and the percentage of that time that
workers wait, without the one that is always slow. A finite bound does not help against a worker that is always slow:
the others get s steps ahead and then wait for it again.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import statistics
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.support.figures import figure, quartiles, run
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import Recipe, parse

BOUNDS = ("0", "1", "3", "10", "inf")
SECONDS, SLOWER, BATCH, WORKERS, SLOW, STEPS = 0.010, 4.0, 32, 4, 3, 200
TARGET = 0.35  # test loss

TASK = """
import math
import os
import random
import time

from torch import distributed
from torch.nn import functional

from quorate.tasks import Task
from quorate.tasks.digits import digits

draws = random.Random(os.getpid())


def loss(output, y):
    seconds = float(os.environ.get("SECONDS", 0))
    if seconds and output.requires_grad and distributed.is_initialized():
        if os.environ["SLOW"] == "at times":
            seconds *= draws.expovariate(1) / math.log(2)
        elif distributed.get_rank() == int(os.environ["SLOW"]):
            seconds *= float(os.environ["SLOWER"])
        time.sleep(seconds)
    return functional.cross_entropy(output, y)


def slow_digits():
    ready = digits()
    return Task(ready.model, loss, ready.train, ready.test, ready.metrics)
"""

RECIPE = f"""
seed = 7
workers = {WORKERS + 1}
[task]
name = "slow_digits.py:slow_digits"
[program]
name = "parameter_server"
colocated = false
staleness = STALENESS
steps = STEPS
barrier = STEPS
batch = {BATCH}
[optimizer]
name = "sgd"
lr = 0.2
[record]
metrics = 2
evaluate = 2
checkpoint = 0
[cluster]
seconds_per_sample = SPEED
uplink = "1 Gbit/s"
downlink = "1 Gbit/s"
latency = "50 us"
NODES
"""
CASES = {
    "always": (
        str(SLOW),
        f"{SECONDS / BATCH}",
        f"[[cluster.node]]\nranks = [{SLOW}]\nseconds_per_sample = {SLOWER * SECONDS / BATCH}",
    ),
    "at times": ("at times", f'{{name = "exponential", median = {SECONDS / BATCH}, drawn = "step"}}', ""),
}
"""Per case: the variable SLOW of the real workers, the simulated speed, and exceptions to it."""


def recipe(case: str, bound: str, steps: int, folder: Path) -> Recipe:
    """Return the recipe of one bound of staleness."""
    _, speed, nodes = CASES[case]
    filled = RECIPE.replace("STALENESS", bound).replace("STEPS", str(steps))
    return parse(filled.replace("SPEED", speed).replace("NODES", nodes), "staleness", folder)


def outcome(folder: Path) -> dict[str, Any]:
    """Return seconds and rank 0's steps until the target, and every worker's share of waiting until then."""
    lines = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    reached = next((line for line in lines if line.get("test_loss", 9.0) <= TARGET), None)
    trace = json.loads((folder / "trace.json").read_text())
    seconds = reached["clock_seconds"] if reached else math.inf
    until, waited = min(seconds, trace["seconds"]), [0.0] * (WORKERS + 1)
    for rank, kind, start, end in trace["timeline"]["intervals"]:
        if kind == "waiting":
            waited[rank] += max(0.0, min(end, until) - start)
    return {
        "seconds": seconds,
        "steps": reached["step"] if reached else None,
        "waiting": [round(each / until, 3) for each in waited[:WORKERS]],
    }


def main() -> None:
    """Run all bounds, simulated and for real."""
    args = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    args.add_argument("--quick", action="store_true", help="one repeat of two bounds; one worker is always slow")
    args.add_argument("--repeats", type=int, default=5)
    options = args.parse_args()
    os.environ["SLOWER"] = str(SLOWER)
    for case in ["always"] if options.quick else list(CASES):
        with tempfile.TemporaryDirectory() as place:
            if options.quick:
                compare(case, ("0", "inf"), 1, Path(place))
            else:
                compare(case, BOUNDS, options.repeats, Path(place))


def compare(case: str, bounds: Sequence[str], repeats: int, folder: Path) -> None:
    """Run all bounds of one case, simulated and for real."""
    (folder / "slow_digits.py").write_text(TASK)
    os.environ |= {"SECONDS": "0", "SLOW": CASES[case][0]}
    for bound in bounds:
        result = runs.simulate(recipe(case, bound, STEPS, folder), WORKERS + 1, folder / f"simulated-{bound}")
        report("simulated", case, bound, [outcome(Path(result["run"]))])
    os.environ["SECONDS"] = str(SECONDS)
    real: dict[str, list[dict[str, Any]]] = {bound: [] for bound in bounds}
    for repeat in range(repeats):
        for bound in bounds:
            where = folder / f"real-{bound}-{repeat}"
            runs.processes(recipe(case, bound, STEPS, folder), WORKERS + 1, where)
            real[bound].append(outcome(where))
    for bound, found in real.items():
        report("real", case, bound, found)


def report(engine: str, case: str, bound: str, found: Sequence[dict[str, Any]]) -> None:
    """Record the median time of some runs, and the share of waiting."""
    low, middle, high = quartiles([each["seconds"] for each in found])
    fast = [rank for rank in range(WORKERS) if case != "always" or rank != SLOW]
    waiting = 100 * statistics.median(statistics.mean(each["waiting"][rank] for rank in fast) for each in found)
    reached = math.isfinite(middle)
    figure(
        f"{engine} seconds to a test loss of {TARGET}, slow {case}, s = {bound}",
        middle if reached else None,
        quartiles=[low, high],
        repeats=len(found),
        steps=found[0]["steps"],
        waiting=waiting,
        table={"always": "one slow worker", "at times": "random step times"}[case],
        row=engine,
        column=f"s = {bound}",
        text=f"{middle:.3g} s, {waiting:.0f} %" if reached else "not reached",
    )


if __name__ == "__main__":
    run(main)
