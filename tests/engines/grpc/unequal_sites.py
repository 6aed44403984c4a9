"""Clients with different numbers of samples, and federated averaging of their data by a plain loop."""

from __future__ import annotations

from pathlib import Path

import torch
from safetensors.torch import load_file
from torch.nn import functional

from quorate import Data, Task
from quorate.runs.recipe.recipe import resolve

LR = 0.5


def samples(size):
    x = torch.randn(size, 4, generator=torch.Generator().manual_seed(size))
    return x, (x[:, size % 4] > 0).long()


def model():
    linear = torch.nn.Linear(4, 2)
    for parameter in linear.parameters():
        torch.nn.init.zeros_(parameter)
    return linear


def task(data=None):
    """The name of a client's folder is its number of samples."""
    own = Data(*samples(int(data.name) if data and data.name.isdigit() else 10))
    return Task(model, functional.cross_entropy, own, own)


def data_folders(folder, sizes):
    folders = [folder / str(size) for size in sizes]
    for each in folders:
        each.mkdir(exist_ok=True)
    return folders


def recipe(workers=3, **tables):
    """Return a recipe in which each client does one step on all its samples; no timeout of it ends in a test."""
    program = {"name": "federated", "rounds": 2, "batch": "full", "gathering": 150.0, "patience": 150.0}
    whole = {
        "workers": workers,
        "task": {"name": f"{__name__}:task"},
        "optimizer": {"name": "sgd", "lr": LR},
        "record": {"metrics": 1, "evaluate": 0},
        "comparison": {"local_only": False, "pooled": False},
        "federation": {"absence": 150.0, "reconnect": 0.01, "reconnect_most": 0.02, "compare_data": False},
    }
    tables["program"] = program | tables.get("program", {})
    return resolve(whole | {name: whole.get(name, {}) | table for name, table in tables.items()}, "sites", Path())


def averaged(rounds, weighted=True):
    """Return the parameters after rounds, each of which is the sizes of its clients."""
    linear = model()
    for sizes in rounds:
        weights = torch.tensor([float(size) if weighted else 1.0 for size in sizes])
        losses = torch.stack([functional.cross_entropy(linear(x), y) for x, y in map(samples, sizes)])
        linear.zero_grad()
        (losses @ weights / weights.sum()).backward()
        torch.optim.SGD(linear.parameters(), LR).step()
    return linear.state_dict()


def trained(run):
    """Return the parameters in a run's folder."""
    return load_file(run / "parameters.safetensors")
