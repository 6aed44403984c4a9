"""Small models with parameters that need special care, on clients of unequal sizes, and recipes that train them."""

from collections import OrderedDict

import torch
from torch import nn

from quorate.runs import run
from quorate.runs.recipe.recipe import resolve
from quorate.tasks import Data, Task

SIZES = (7, 12, 19, 33)
"""Samples of the clients. With batches of 5, each has a short last batch, and another number of steps."""
SHARDS = torch.arange(sum(SIZES)).split(SIZES)
FEATURES = ("batch_norm", "dropout", "frozen", "tied")
X = torch.randn(sum(SIZES) + 20, 4, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)


def build_model(features):
    """Build a classifier with some of the `FEATURES`, always with the same initial parameters."""
    layers = OrderedDict(first=nn.Linear(4, 6))
    if "batch_norm" in features:
        layers["norm"] = nn.BatchNorm1d(6)
    layers["first_activation"] = nn.Tanh()
    if "dropout" in features:
        layers["dropout"] = nn.Dropout(0.25)
    for name in ("second", "third"):
        layers[name] = nn.Linear(6, 6)
        layers[f"{name}_activation"] = nn.Tanh()
    layers["head"] = nn.Linear(6, 3)
    model = nn.Sequential(layers)
    generator = torch.Generator().manual_seed(1)
    for parameter in model.parameters():
        nn.init.uniform_(parameter, -0.5, 0.5, generator)
    if "frozen" in features:
        model.first.weight.requires_grad_(False)
    if "tied" in features:
        model.third.weight = model.second.weight
    return model


def task(*, features: tuple[str, ...] = FEATURES) -> Task:
    end = sum(SIZES)
    train = Data(X[:end], Y[:end])
    test = Data(X[end:], Y[end:])
    return Task(lambda: build_model(features), nn.functional.cross_entropy, train, test)


def partition(data, size, rand):
    return list(SHARDS)


def build_tables(features=FEATURES, **changes):
    """Return the tables of a recipe of three rounds; `changes` replace whole tables."""
    return {
        "workers": len(SIZES),
        "seed": 3,
        "task": {"name": f"{__name__}:task", "features": list(features)},
        "partition": {"name": f"{__name__}:partition"},
        "program": {"name": "federated", "rounds": 3, "cohort": 3, "epochs": 1, "batch": 5},
        "optimizer": {"name": "sgd", "lr": 0.1, "weight_decay": 0.01},
        "comparison": {"clients": 0},
        "diagnosis": {"trials": 0},
        **changes,
    }


def simulate(folder, tables):
    """Run a recipe in the new run folder `folder`, and return its result."""
    tables = {name: table for name, table in tables.items() if table is not None}
    recipe = resolve(tables, "federation", folder.parent)
    return run.simulate(recipe, recipe.workers, folder)
