"""Small trainings in which one thing may be wrong, and their diagnoses."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from quorate.runs import run_folder
from quorate.runs.diagnosis import SWITCH
from quorate.runs.recipe.recipe import resolve
from quorate.runs.run import simulate
from quorate.tasks import Data, Task, accuracy
from tests.tiny import randn

CLASSES, SAMPLES = 4, 480
SGD = {"name": "sgd", "lr": 0.5}


def points(*, scale: float = 1.0, shuffled: bool = False, rare: bool = False) -> Task:
    """Classify points around four centres.

    Args:
        rare: Whether there are two classes instead, of which one is rare even where it is most likely.
    """
    y = torch.arange(SAMPLES) % CLASSES
    x, test_x = (0.3 * randn(SAMPLES, 6, seed=seed) + 2 * functional.one_hot(y, 6) for seed in (0, 1))
    test = Data(scale * test_x, y)
    if shuffled:
        y = y[torch.randperm(SAMPLES, generator=torch.Generator().manual_seed(1))]
    if rare:
        y = (torch.arange(SAMPLES) % 20 == 0).long()
        test = Data(test_x, y)

    def model() -> nn.Module:
        return nn.Sequential(nn.Linear(6, 16), nn.ReLU(), nn.Linear(16, 2 if rare else CLASSES))

    return Task(model, functional.cross_entropy, Data(scale * x, y), test, {"accuracy": accuracy})


def diagnosed(where: Path, monkeypatch: Any, *, program: Any = None, lr: float = 0.5, **tables: Any) -> dict[str, Any]:
    """Simulate two workers, and return the diagnosis of the run; settings of `points` stand in [task]."""
    monkeypatch.setattr(run_folder, "write_report", lambda folders, path: None)
    monkeypatch.delenv(SWITCH, raising=False)
    monkeypatch.setattr("quorate.runs.diagnosis._UNASKED_SECONDS", tables.pop("seconds", 1e9))
    monkeypatch.setattr("quorate.runs.diagnosis.suspects.ENOUGH", {"steps": 40, "rounds": 6})
    chosen = {"name": "synchronous_sgd", "steps": 20, "batch": 16} | (program or {})
    chosen = program if "rounds" in chosen else chosen
    task = {"name": "tests.runs.diagnosis.world:points"} | tables.pop("task", {})
    whole = {"workers": 2, "task": task, "program": chosen, "optimizer": SGD | {"lr": lr}, **tables}
    recipe = resolve(whole, "small", where)
    try:
        simulate(recipe, recipe.workers, where / "run")
    finally:
        found = run_folder.read(where / "run").get("diagnosis")
    return found
