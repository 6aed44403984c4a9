"""Runs of one commit that are killed with SIGKILL, and resumed by it and by another one: on each engine."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import tomli_w

from benchmarks.support.commits import Checkout

_SGD = {"name": "sgd", "lr": 0.1, "momentum": 0.9}
_RECORD = {"metrics": 10, "evaluate": 0, "checkpoint": 20}
_CHANGES = [{"kind": "crash", "at": "40 ms", "ranks": [1]}, {"kind": "join", "at": "80 ms", "ranks": [1]}]
_STEPS = 400
RUNS = {
    "simulator": ("--simulate", {"program": {"name": "local_sgd", "steps": _STEPS}}),
    "processes": ("--workers", {"program": {"name": "synchronous_sgd", "steps": _STEPS}}),
    "elastic simulation": (
        "--simulate",
        {
            "program": {"name": "synchronous_sgd", "steps": _STEPS},
            "cluster": {"seconds_per_sample": "0.1 ms", "detection": "5 ms", "regroup": "1 ms", "event": _CHANGES},
        },
    ),
    "federation": (
        "--workers",
        {"program": {"name": "federated", "rounds": 60, "cohort": 2}, "comparison": {"clients": 0}},
    ),
    "pipeline": ("--simulate", {"program": {"name": "pipeline", "steps": _STEPS, "micro_batches": 2}}),
}
"""By engine: the option that starts it, and what its recipe adds to digits by SGD."""


def resumed(then: Checkout, now: Checkout, folder: Path) -> Iterator[tuple[str, str, str]]:
    """Kill a run of an earlier commit on each engine.

    Yields:
        The engine, and the digests of the run's parameters after the earlier and the later commit have resumed it.
    """
    for name, (option, changes) in RUNS.items():
        program = changes["program"]["name"]
        if not list(then.tree.glob(f"quorate/programs/{program}.py")):
            print(f"{name:45} not in that commit", flush=True)
            continue
        where = folder / name.replace(" ", "-")
        where.mkdir(parents=True)
        size = 2 if option == "--workers" else 3
        recipe = {"workers": size, "task": {"name": "digits"}, "optimizer": _SGD, "record": _RECORD} | changes
        (where / "recipe.toml").write_text(tomli_w.dumps(recipe))
        _kill(then, where / "killed", "run", where / "recipe.toml", option, size, "--out", where / "killed")
        copies = [shutil.copytree(where / "killed", where / each) for each in ("then", "now")]
        with ThreadPoolExecutor() as both:
            found = both.map(lambda commit, copy: commit.digest("resume", copy), (then, now), copies)
            yield name, *found


def _kill(commit: Checkout, run: Path, *words: object) -> None:
    """Start a run, and kill all of its processes when it has written two checkpoints."""
    process = commit.start(*words, start_new_session=True)
    while _steps_done(run) < 2 and process.poll() is None:
        time.sleep(0.001)
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    _, errors = process.communicate()
    if json.loads((run / "run.json").read_text())["status"] != "running":
        raise SystemExit(f"{run.parent.name} ended before it was killed: {errors}")


def _steps_done(run: Path) -> int:
    """Return the steps or rounds of the newest checkpoint; 0 if there is none."""
    names = [path.name for path in (*run.glob("checkpoints/step-*"), *run.glob("federation/state-*"))]
    return max((int(found[1]) for name in names if (found := re.match(r"\w+-(\d{8})", name))), default=0)
