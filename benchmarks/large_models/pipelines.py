"""Pipeline step time with equal stages, and with stages balanced for the machines' speeds.

Machines of speeds 1 : 2 : 4, a model of 48 equal layers and 32 micro-batches, on the virtual clock: the time of a step
with equal parts over that with balanced ones, once with links of 1 Gbit/s and once of 10 Mbit/s. The figures don't
depend on the machine, and `--quick` is the full run.

Reading: Simulated time of one step on three machines of speeds 1 : 2 : 4. `equal` gives each machine a third of the 48
layers; `balanced` gives faster machines more layers.
"""

from __future__ import annotations

import argparse
import json
import tempfile
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from benchmarks.support.figures import figure, run
from quorate.runs import run as runs
from quorate.runs.recipe.given import build_recipe
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks import Data, Task

LAYERS, WIDTH, STEPS = 48, 64, 6
SPEEDS = {
    "seconds_per_sample": "10 ms",
    "node": [{"ranks": [0], "seconds_per_sample": "40 ms"}, {"ranks": [1], "seconds_per_sample": "20 ms"}],
}


def equal_layers() -> Task:
    """Return a task whose model has equal layers."""
    data = Data(torch.randn(256, WIDTH, generator=torch.Generator().manual_seed(0)), torch.arange(256) % WIDTH)
    model = lambda: nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)))  # noqa: E731
    return Task(model, functional.cross_entropy, data, data)


def recipe(cut: str, cluster: dict[str, Any]) -> Recipe:
    """Return the recipe of a pipeline with three stages."""
    tables = {
        "workers": 3,
        "program": {"name": "pipeline", "steps": STEPS, "batch": 32, "micro_batches": 32},
        "optimizer": {"name": "sgd", "lr": 0.01},
        "cut": {"name": cut},
        "cluster": cluster,
        "record": {"metrics": 1, "evaluate": 1000},
    }
    return build_recipe(equal_layers, tables)


def step_seconds(chosen: Recipe) -> float:
    """Return the virtual seconds of a step of a simulated run, without the first one and the evaluation."""
    with tempfile.TemporaryDirectory() as folder:
        runs.simulate(chosen, chosen.workers, Path(folder) / "run")
        lines = [json.loads(line) for line in (Path(folder) / "run" / "metrics.jsonl").read_text().splitlines()]
    clocks = {line["step"]: line["clock_seconds"] for line in lines}
    return float(clocks[STEPS - 1] - clocks[1]) / (STEPS - 2)


def unequal_machines() -> None:
    """Compare equal with balanced parts on machines of unequal speed."""
    for links, more in (("1 Gbit/s", {}), ("10 Mbit/s", {"uplink": "10 Mbit/s", "downlink": "10 Mbit/s"})):
        equal, balanced = (step_seconds(recipe(cut, SPEEDS | more)) for cut in ("equal", "balanced"))
        name, place = f"speeds 1 : 2 : 4, {LAYERS} layers, {links}", {"table": "links", "row": links}
        for cut, seconds in (("equal", equal), ("balanced", balanced)):
            figure(f"{name}: seconds of a step, `{cut}`", seconds, unit="s", column=f"`{cut}`", **place)
        ratio = equal / balanced
        figure(f"{name}: step with equal over balanced parts", ratio, 2.0, unit="x", column="speed-up", **place)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true")
    parser.parse_args()
    torch.set_num_threads(1)
    unequal_machines()


if __name__ == "__main__":
    run(main)
