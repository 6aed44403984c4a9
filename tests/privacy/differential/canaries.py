"""An empirical lower bound of epsilon from one training run.

Each canary is in the training with probability 1/2. Its gradient is a multiple of a unit vector of its own, so that one
weight of the model shows how much it has contributed. The auditor guesses that the canaries with the highest scores
were in, and those with the lowest were not; differential privacy limits how many of the guesses can be right.

`python -m tests.privacy.differential.canaries` prints all audits; as a script, it audits the `quorate` that it imports.

Source: Steinke, Nasr and Jagielski, "Privacy auditing with one (1) training run", NeurIPS 2023.
"""

import tempfile
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import numpy as np
import tomli_w
import torch
from safetensors.torch import load_file
from scipy.stats import binom

from quorate.core.errors import QuorateError
from quorate.federated.server_model import ServerModel
from quorate.runs.recipe.recipe import load
from quorate.runs.run import simulate

CANARIES, GUESSES, DELTA = 200, 80, 1e-5

TASK = """
import torch
from torch.utils.data import DataLoader, TensorDataset, WeightedRandomSampler

from quorate.tasks import Data, Task

CANARIES = {canaries}
x = torch.zeros({samples}, CANARIES)
x[:CANARIES] = torch.diag(100.0 * torch.tensor({included}))  # far beyond the clipping norm
y = torch.zeros(len(x), dtype=torch.int64)


def model():
    made = torch.nn.Linear(CANARIES, 1)
    torch.nn.init.zeros_(made.weight)
    return made


def task() -> Task:
    train = Data(x, y, key=torch.arange(len(x)))
    if {oversampled}:
        weights = torch.where(torch.arange(len(x)) < CANARIES, 100.0, 1.0)
        train = DataLoader(TensorDataset(x, y), sampler=WeightedRandomSampler(weights, len(x)))
    return Task(model, lambda output, y: 1e6 + output.mean(), train, Data(x[:2], y[:2]))
"""

_EXAMPLES = {"workers": 1, "program": {"rounds": 2, "cohort": 1, "batch": 1000}}
KINDS = {
    "central": {
        "program": {"rounds": 4, "cohort": CANARIES // 2},
        "selection": {"name": "poisson"},
        "privacy": {"clip_norm": 1.0, "noise_multiplier": 2.5},
    },
    "tree": {"program": {"rounds": 2}, "privacy": {"clip_norm": 1.0, "noise_multiplier": 5.0, "noise": "tree"}},
    "local": {"privacy": {"clip_norm": 1.0, "noise_multiplier": 2.0, "noise": "local"}},
    "distributed": {
        "privacy": {
            "clip_norm": 1.0,
            "noise_multiplier": 2.0,
            "noise": "distributed",
            "secure_aggregation": True,
            "min_clients": CANARIES,
        }
    },
    "dp-sgd": {**_EXAMPLES, "privacy": {"example_clip_norm": 1.0, "example_noise_multiplier": 2.5}},
}
KINDS["weighted sampler"] = KINDS["dp-sgd"]


class Audit(NamedTuple):
    correct: int
    lower_bound: float
    reported: float


def p_value(canaries, guesses, correct, epsilon, delta):
    """Return the largest probability of so many correct guesses under (epsilon, delta)-differential privacy."""
    accuracy = 1 / (1 + np.exp(-epsilon))
    below = np.arange(1, correct + 1)
    alpha = max(np.cumsum(binom.pmf(correct - below, guesses, accuracy)) / below, default=0.0)
    return min(1.0, binom.sf(correct - 1, guesses, accuracy) + 2 * canaries * delta * alpha)


def lower_bound(canaries, guesses, correct, delta=DELTA, significance=0.05):
    """Return the largest epsilon that the guesses refute."""
    low, high = 0.0, 20.0
    for _ in range(30):
        middle = (low + high) / 2
        low, high = (
            (middle, high) if p_value(canaries, guesses, correct, middle, delta) < significance else (low, middle)
        )
    return low


def audit(kind, folder):
    """Simulate a federation with canaries; these are examples for DP-SGD, and else clients with one sample."""
    included = torch.rand(CANARIES, generator=torch.Generator().manual_seed(0)) < 0.5
    tables = {"workers": CANARIES, **KINDS[kind]}
    of_examples = "example_clip_norm" in tables["privacy"]
    samples = 10 * CANARIES if of_examples else CANARIES
    settings = {"samples": samples, "included": included.tolist(), "oversampled": kind == "weighted sampler"}
    (folder / "canary_task.py").write_text(TASK.format(canaries=CANARIES, **settings))
    program = {"name": "federated", "rounds": 1, "cohort": CANARIES, "require": {"samples": 1}}
    tables |= {
        "task": {"name": "canary_task.py:task"},
        "program": program | tables.get("program", {}),
        "optimizer": {"name": "sgd", "lr": 1.0},
        "comparison": {"clients": 0},
        "diagnosis": {"trials": 0.0},
    }
    (folder / "recipe.toml").write_text(tomli_w.dumps(tables))
    recipe, updates, validate = load(folder / "recipe.toml"), {}, ServerModel.validate

    def eavesdrop(model, reply):
        if kind == "local":
            updates[reply.client] = model.decode(reply).clone()
        return validate(model, reply)

    with patch.object(ServerModel, "validate", eavesdrop):
        metrics = simulate(recipe, recipe.workers, folder / "run")["metrics"]
    scores = -load_file(folder / "run" / "parameters.safetensors")["weight"][0]
    if kind == "local":  # it protects against the server, which reads each update
        for client, (canary,) in enumerate(recipe.training(recipe.workers, None).shards):
            scores[canary] = updates[client][canary]
    ranked = included[scores.argsort()]
    correct = int((~ranked[: GUESSES // 2]).sum() + ranked[-GUESSES // 2 :].sum())
    reported = metrics["example_epsilon" if of_examples else "epsilon"]
    return Audit(correct, lower_bound(CANARIES, GUESSES, correct), reported)


if __name__ == "__main__":
    for name in KINDS:
        with tempfile.TemporaryDirectory() as temporary:
            try:
                found = audit(name, Path(temporary))
            except QuorateError as error:
                print(f"{name}: refused: {error.problem}")
                continue
        verdict = "FAILS" if found.lower_bound > found.reported else "passes"
        print(
            f"{name}: {found.correct} of {GUESSES} guesses right, epsilon >= {found.lower_bound:.2f},"
            f" reported {found.reported:.2f}: {verdict}"
        )
