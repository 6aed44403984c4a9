"""Pickle objects with the code of a release, as users do with `torch.save(model)`. The files name Quorate's modules.

    cd THIS_FOLDER && PYTHONPATH=CHECKOUT_OF_THE_RELEASE torchrun --standalone --nproc-per-node 2 make_samples.py NAME

The names are `hook_0_4`, `hook_0_5` and `hook_0_9`. For `table_0_9`, `cox_0_9` and `columns_0_9`, use plain Python.
Each file holds the object, an input, and the object's output for it.
"""

import os
import sys
import tempfile
from pathlib import Path

import torch
from torch import nn

import quorate

TABLES = Path(__file__).resolve().parents[1] / "v0_8/sites"
TASK = {"name": "table", "file": "stays.csv"}
RECIPES = {
    "table_0_9": {
        "task": TASK | {"target": "days", "predictors": ["age"], "hidden": 2},
        "program": {"name": "synchronous_sgd", "steps": 20},
        "optimizer": {"name": "sgd", "lr": 0.1},
    },
    "cox_0_9": {"task": TASK | {"formula": "Surv(days, back) ~ age"}, "program": {"name": "regression"}},
}
INPUTS = {"table_0_9": torch.tensor([[-1.0], [0.5]]), "cox_0_9": torch.tensor([[-1.0, 0.0], [0.5, 0.0]])}


def save_with_hook(name: str) -> None:
    """Save a model within a loop, before its first step."""
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 2))
    if name == "hook_0_9":  # 0.9 leaves its hooks only in a module that pickles itself in its own way
        model = torch.fx.symbolic_trace(model)
    x = torch.randn(5, 3)
    output = model(x).detach()
    with quorate.distributed(model, torch.optim.SGD(model.parameters(), 0.1)):
        if os.environ["RANK"] == "0":
            torch.save((model, x, output), f"{name}.pt")


def save_run_model(name: str) -> None:
    """Save the model of a finished run."""
    with tempfile.TemporaryDirectory() as scratch:
        model = quorate.simulate(RECIPES[name], 1, data=TABLES, out=f"{scratch}/run").model
    x = INPUTS[name]
    torch.save((model, x, model(x).detach()), f"{name}.pt")


def save_columns(name: str) -> None:
    """Save prepared columns, as a script does that keeps them in its checkpoint."""
    table = {"age": [40, 60, None], "sex": ["f", "m", "f"]}
    columns = quorate.prepare_columns(table, numeric=["age"], categorical=["sex"], min_count=1)
    torch.save((columns.transform, table, columns.transform(table)), f"{name}.pt")


if __name__ == "__main__":
    name = sys.argv[1]
    save = {"hook": save_with_hook, "table": save_run_model, "cox": save_run_model, "columns": save_columns}
    save[name.partition("_")[0]](name)
