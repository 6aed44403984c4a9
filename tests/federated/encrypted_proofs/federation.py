"""A small federation with encrypted proofs, as a recipe and as single clients."""

from __future__ import annotations

import copy
from pathlib import Path

import torch

from quorate.federated import Request
from quorate.federated.client import ClientTask, make_client
from quorate.federated.encrypted_proofs.uploads import COMMITTED
from quorate.runs import run as runs
from quorate.runs.federation.client import partitioned_training
from quorate.runs.recipe.recipe import resolve

WHOLE = {
    "workers": 4,
    "task": {"name": "breast_cancer"},
    "partition": {"name": "dirichlet", "alpha": 5.0},
    "program": {"name": "federated", "rounds": 2, "cohort": 4, "batch": 64},
    "optimizer": {"name": "sgd", "lr": 0.5},
    "privacy": {"secure_aggregation": "encrypted_proofs"},
    "comparison": {"clients": 0},
    "record": {"metrics": 1, "evaluate": 0},
}


def make_recipe(**changes):
    whole = copy.deepcopy(WHOLE)
    for name, change in changes.items():
        whole[name] = whole.get(name, {}) | change if isinstance(change, dict) else change
    return resolve(whole, "proofs", Path())


def simulate(folder, **changes):
    recipe = make_recipe(**changes)
    return runs.simulate(recipe, recipe.workers, folder)


class Clients:
    """The clients of a recipe, to which a test sends any requests."""

    def __init__(self, **changes):
        recipe = make_recipe(**changes)
        self.training = partitioned_training(recipe, None, recipe.workers)
        self.function = make_client(recipe.program, self.training, recipe.exchange, recipe.workers)
        self.keys = self.ask(0, "keys", {}).messages

    def ask(self, client, kind, tensors, round=0, numbers=None):
        request = Request(round, tensors, numbers or {}, kind)
        return self.function(ClientTask(client, {}, request, self.training.shards[client]))[1]

    def upload(self, client, round=0, parameters=None, keys=None, unit=256.0):
        """Return a client's receipt, update, witness and rows."""
        parameters = self.training.initial() if parameters is None else parameters
        tensors = {"parameters": (parameters,), COMMITTED: (torch.zeros(4, dtype=torch.uint8),), **(keys or self.keys)}
        return self.ask(client, "train", tensors, round, {"weight_unit": unit}).messages["protected"]
