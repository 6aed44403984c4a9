"""Simulates a benchmark's run of `"auto"` by a recipe, and compares the forecast with the real run.

The simulation has the real run's initial weights, rate, time of a step and links, but draws other batches.
"""

from __future__ import annotations

import multiprocessing
import tempfile
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from statistics import mean
from typing import Any

import tomli_w
import torch
from torch import nn

import quorate
from benchmarks.support import labs, second_machine_jobs, small_gpt
from benchmarks.support.figures import data_folder, figure
from benchmarks.support.second_machine_jobs import LENGTH, TEXT, Gpt, split_rows

_SETTINGS = {"gpt": (8, second_machine_jobs.WARM_UP), "small": (small_gpt.BATCH, small_gpt.WARM_UP)}


class _Logits(Gpt):
    forward = Gpt.predict


def make_task(*, script: str, first: int) -> quorate.Task:
    """Return the task of a script, whose model is initialised with the seed `first`."""

    def build() -> nn.Module:
        torch.manual_seed(first)
        return _Logits() if script == "gpt" else small_gpt.SmallGpt()

    rows = small_gpt.load_rows()
    if script == "gpt":
        rows = split_rows(torch.tensor(list((data_folder() / TEXT).read_bytes())), LENGTH + 1, 40)
    return quorate.Task(build, small_gpt.compute_loss, *((each[:, :-1], each[:, 1:]) for each in rows))


def decay(step: int, size: int, *, warm_up: int, length: int) -> float:
    """Return the factor of the learning rate: a warm-up, and a linear decay to 0."""
    return max(0.0, min((step + 1) / warm_up, 1 - step / length))


def simulate(
    script: str,
    workers: int,
    steps: int,
    seed: int,
    rate: float,
    step_seconds: float,
    link: labs.Link,
    server: labs.Link | None = None,
) -> dict[str, float]:
    """Return the simulated time and held-out loss of "auto" with `federation=`."""
    torch.set_num_threads(1)
    batch, warm_up = _SETTINGS[script]
    own = (server or link).bytes_per_second
    recipe = {
        "workers": workers + 1,
        "seed": seed,
        "task": {"name": f"{__file__}:make_task", "script": script, "first": seed},
        "program": {"name": "server_rounds", "steps": steps, "batch": batch},
        "optimizer": {"name": "adamw", "lr": rate, "betas": [0.9, 0.95], "clip_norm": 1.0},
        "learning_rate": {"name": f"{__file__}:decay", "warm_up": warm_up, "length": steps},
        "record": {"evaluate": 0, "checkpoint": 0},
        "self_check": {"enabled": False},
        "cluster": {
            "seconds_per_sample": step_seconds / batch,
            "transport": "gloo",  # for the bytes that TCP and Ethernet add
            "encoding": 1.0,
            "uplink": link.bytes_per_second,
            "downlink": link.bytes_per_second,
            "latency": link.seconds / 2,
            "node": [{"ranks": [workers], "uplink": own, "downlink": own}],
        },
    }
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "rented.toml")
        path.write_text(tomli_w.dumps(recipe))
        result = quorate.simulate(path, out=Path(folder, "run")).result
    return {"seconds": result["clock_seconds"], "loss": result["loss"]}


def compare(row: str, jobs: Sequence[tuple[Any, ...]], real: Sequence[dict[str, Any]]) -> None:
    """Simulate the arguments of `simulate`, two at a time, and record the errors of their mean time and loss."""
    with ProcessPoolExecutor(2, multiprocessing.get_context("spawn")) as pool:
        simulated = list(pool.map(simulate, *zip(*jobs, strict=True)))
    for column, key, target in (("time", "seconds", 15), ("held-out loss", "loss", 2)):
        error = 100 * (mean(each[key] for each in simulated) / mean(each[key] for each in real) - 1)
        place = {"table": "the simulator's error", "row": f"{row}, {len(real)} seeds", "column": column}
        more = {"at_least": False, "unit": "%", "text": f"{error:+.1f} %", "simulated": simulated}
        figure(f"{row}: error of the simulated {column}", abs(error), target, **place, **more)
