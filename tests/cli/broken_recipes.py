"""Recipes that can't run, of many kinds, each with a part of the message that says why.

They are changes of a small recipe; `FEDERATED` are those of a federation.
"""

from __future__ import annotations

TASKS = """
import torch
from torch import nn
from torch.nn import functional

from quorate.tasks import Data, Task

x, y = torch.arange(240.0).view(60, 4) / 240, torch.arange(60) % 3


def made(model=lambda: nn.Linear(4, 3), x=x, y=y, test=None):
    return Task(model, functional.cross_entropy, Data(x, y), Data(x, y) if test is None else test)


def good():
    return made()


def wrong_inputs():
    return made(lambda: nn.Linear(5, 3))


def deep_wrong_inputs():
    return made(lambda: nn.Sequential(nn.Linear(5, 8), nn.ReLU(), nn.Linear(8, 3)))


def few_outputs():
    return made(lambda: nn.Linear(4, 2))


def normalised():
    return made(lambda: nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Linear(8, 3)))


def few_samples():
    return made(x=x[:2], y=y[:2])


def not_a_number():
    return made(x=x * float("nan"))


def without_test():
    return made(test=Data(x[:0], y[:0]))


def fails():
    return {}["missing"]
"""
STEPS, SGD = {"name": "synchronous_sgd", "steps": 2}, {"name": "sgd", "lr": 0.1}
RECIPE = {"workers": 3, "task": {"name": "tasks.py:good"}, "program": STEPS, "optimizer": SGD}
ROUNDS = {"name": "federated", "rounds": 2, "cohort": 3}
NOISE = {"clip_norm": 1.0, "noise_multiplier": 1.0}
GPUS = {"processes": {"device": "cuda"}}
POISSON = {"selection": {"name": "poisson"}}


def _task(name: str) -> dict[str, object]:
    return {"task": {"name": f"tasks.py:{name}"}}


SYNCHRONOUS = [
    # names
    ({"program": STEPS | {"name": "sync_sgd"}}, "unknown program `sync_sgd`"),
    ({"optimiser": SGD}, "did you mean `optimizer`?"),
    ({"codec": [{"name": "top_k", "ration": 0.1}]}, "did you mean `ratio`?"),
    ({"early_stopping": {"metric": "acuracy"}}, "[early_stopping] needs `acuracy`, but the task measures test_loss"),
    ({"unfreeze": {"9": 1}}, "`9` is the name of no module"),
    ({"task": {"name": "tasks.py:god"}}, "`tasks.py` holds no `god`"),
    # combinations
    ({"aggregator": {"name": "krum", "f": 2}}, "krum tolerates at most 0 Byzantine updates of 3"),
    ({"codec": [{"name": "one_bit"}, {"name": "top_k"}]}, "a sparsifier compares real numbers"),
    ({"program": STEPS | {"name": "coded_sgd"}, "code": {"name": "repetition"}, "workers": 4}, "not a multiple of 3"),
    ({"optimizer": {"name": "muon", "ns_steps": 0}}, "Invalid ns_steps value: 0"),
    (
        _task("without_test") | {"early_stopping": {"metric": "loss", "validation": 0}},
        "the task measures nothing, as it has no test data",
    ),
    ({"cluster": {"event": [{"kind": "crash", "ranks": [0, 1, 2], "at": 0.001}]}}, "leaves no worker"),
    # data
    ({"task": {"name": "mnist"}}, "holds no"),
    ({"task": {"name": "digits", "weights": "none.safetensors"}}, "can't be read: No such file"),
    (_task("fails"), "KeyError: 'missing'"),
    (_task("not_a_number"), "has nan in column 1"),
    # sizes
    (_task("few_samples"), "3 workers can't share 2 training samples"),
    (_task("wrong_inputs"), "rank 0, step 1: the model or its loss failed: RuntimeError: "),
    (_task("few_outputs") | {"program": STEPS | {"name": "parameter_server"}}, "Target 2 is out of bounds"),
    (_task("deep_wrong_inputs") | {"program": STEPS | {"name": "split_learning", "cut": 1}}, "mat1 and mat2 shapes"),
    ({"program": STEPS | {"batch": 0}}, "`batch` is the number of samples per worker"),
    ({"workers": 0}, "at least one worker"),
    # machines
    (GPUS | {"program": STEPS | {"name": "sparse_server"}}, "real workers of `sparse_server` train on the CPU only"),
]
FEDERATED = [
    ({"program": ROUNDS | {"cohort": 9}}, "`cohort` is a number of the 3 clients"),
    ({"program": ROUNDS | {"require": {"samples": 500}}}, "0 of 3 clients meet `require`"),
    (_task("wrong_inputs"), "mat1 and mat2"),
    ({"privacy": {"noise_multiplier": 1.0}}, "without `clip_norm` protects nobody"),
    ({"privacy": {"secure_aggregation": True, "value_range": 1e-9}}, "secure aggregation encodes up to 1e-09"),
    (_task("normalised") | {"privacy": NOISE, **POISSON}, "noise could make negative"),
    (_task("normalised") | {"privacy": {"example_clip_norm": 1.0, "example_noise_multiplier": 1.0}}, "BatchNorm1d"),
    ({"privacy": NOISE | {"max_epsilon": 0.01}, **POISSON}, "has spent epsilon = 0 of `max_epsilon` = 0.01"),
    ({"privacy": NOISE | {"ledger": "no/such.jsonl"}, **POISSON}, "no/such.jsonl` can't be written"),
]
CASES = [(RECIPE | changes, says) for changes, says in SYNCHRONOUS]
CASES += [(RECIPE | {"program": ROUNDS} | changes, says) for changes, says in FEDERATED]
