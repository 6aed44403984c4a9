"""A run that is killed several times, at random moments, ends like one that was never interrupted."""

from __future__ import annotations

import random
import time
from pathlib import Path

import pytest

from quorate.core import checkpoint
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import load
from tests.commands import TASK, kill, metrics, started, until, workers, write_recipe

STEPS = 90
KILLS = 3
# Each process hangs after some steps, so that no run ends before it is killed, however late that is.
HANGING = """

plain_loss = loss


def loss(output, y):
    if calls > float(os.environ.get("HANGS_AFTER", "inf")):
        time.sleep(600)
    return plain_loss(output, y)
"""


def kill_during_training(words: tuple[object, ...], run: Path, writers: int, chance: random.Random) -> None:
    """Start a command, and kill it shortly after one of its first checkpoints."""

    def newest_step() -> int:
        return max(checkpoint.steps(run / "checkpoints", writers), default=0)

    step = newest_step() + chance.randint(1, 6)
    with started(*words, HANGS_AFTER=25, SECONDS_PER_LOSS=0.003, TMPDIR=run.parent) as process:
        until(lambda: newest_step() >= step or process.poll() is not None)
        assert process.poll() is None, process.communicate()
        time.sleep(chance.uniform(0, 0.02))
        kill(process.pid)
        until(lambda: not workers(run))
        process.communicate(timeout=200)
    assert newest_step() < STEPS


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(("engine", "writers"), [("--simulate", 1), ("--workers", 2)])
def test_random_kills_change_neither_parameters_nor_metrics(engine, writers, tmp_path):
    (tmp_path / "blobs.py").write_text(TASK + HANGING)
    changes = {
        "task": {"name": "blobs.py:blobs"},
        "program": {"name": "local_sgd", "steps": STEPS, "batch": 8},
        "period": {"name": "every", "tau": 3},
        "optimizer": {"name": "adam", "lr": 0.01},
        "record": {"checkpoint": 1, "metrics": 5, "evaluate": 30},
    }
    recipe = write_recipe(tmp_path, changes)
    run = tmp_path / "run"
    chance = random.Random(0)
    kill_during_training(("run", recipe, engine, 2, "--out", run), run, writers, chance)
    for _ in range(KILLS - 1):
        kill_during_training(("resume", run), run, writers, chance)
    resumed = runs.resume(run)
    whole = runs.simulate(load(recipe), 2, tmp_path / "whole")
    for name in ("parameters_sha256", "bytes", "accuracy"):
        assert resumed[name] == whole[name]
    assert [line["step"] for line in metrics(run)] == [line["step"] for line in metrics(tmp_path / "whole")]
