"""Copies built-in components into a user's files, and records what Quorate does with a recipe."""

from __future__ import annotations

import importlib
import re
import shutil
import warnings
from pathlib import Path

import torch
from safetensors.torch import save_file
from torch import nn

import quorate
from quorate.core import registry
from quorate.core.errors import QuorateError, QuorateWarning
from quorate.runs.recipe.recipe import resolve
from quorate.runs.recipe_summary import summary
from tests.tasks.data_gate.task_files import SETTINGS, write_task_files
from tests.tasks.vertical.parties import PARTIES, write_tables

SAMPLES = 48
X = torch.randn(SAMPLES, 6, generator=torch.Generator().manual_seed(0))
DATA = (X, (X[:, 0] > 0).long())
PERIOD = {"period": {"name": "every", "tau": 2}}
RING = {"topology": {"name": "ring"}}
TABLES = {
    "audited_local_sgd": {"workers": 3, "program": {"tau": 2}},
    "blind_vote": {"workers": 10},
    "coded_sgd": {"workers": 3, "code": {"name": "repetition", "s": 1}},
    "evaluation": {
        "task": {"name": f"{__name__}:task", "weights": "model.safetensors"},
        "optimizer": None,
        "diagnosis": None,
    },
    "fed_buff": {"program": {"concurrency": 2, "buffer": 2}},
    "hierarchical_local_sgd": {"workers": 4, "sites": {"ranks": [[0, 1], [2, 3]]}, **PERIOD},
    "reactive_sgd": {"workers": 3},
    "regression": {
        "task": {"name": "table", "file": ["a.csv", "b.csv"], "target": "y"},
        "optimizer": None,
        "diagnosis": None,
    },
    "sparse_server": {
        "task": {"name": "sparse_clicks", **SETTINGS["sparse_clicks"][0]},
        "optimizer": {"name": "sgd", "lr": 0.1},
    },
    "split_learning": {"workers": 3},
    "vertical_split_learning": {"task": PARTIES["task"], "program": {"secret_layers": False}},
    "volunteers": {"program": {"micro_batch": 2}},
    **dict.fromkeys(("decoupled_diloco", "diloco", "downpour", "easgd", "local_sgd"), PERIOD),
    **dict.fromkeys(("ad_psgd", "gossip", "push_sum"), RING),
}
"""What some programs need besides the tables of `make_recipe`."""


def task(unused: bool = False):
    def build():
        model = nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 2))
        if unused:
            model[0].unused = nn.Parameter(torch.ones(1))
        return model

    return quorate.Task(build, nn.functional.cross_entropy, DATA, DATA)


TASK = {"name": f"{__name__}:task"}


def write_data(folder):
    """Write the files that the tasks in `TABLES` read, and return their folder."""
    write_task_files(folder)
    write_tables(folder)
    save_file(task().model().state_dict(), folder / "model.safetensors")
    for name, rows in zip(("a.csv", "b.csv"), X.chunk(2), strict=True):
        (folder / name).write_text("x,y\n" + "".join(f"{row[0]:.3f},{row[0] + row[1]:.3f}\n" for row in rows))
    return folder


def make_recipe(name, **changes):
    """Return the tables of a short recipe for a built-in program."""
    known = registry.settings(registry.find("program", name))
    program = {key: value for key, value in {"steps": 3, "rounds": 2, "batch": 4}.items() if key in known}
    own = TABLES.get(name, {})
    tables = {
        "workers": 2,
        "task": TASK,
        "optimizer": {"name": "sgd", "lr": 0.1, "weight_decay": 0.1},
        "diagnosis": {"trials": 0},
        **own,
        **changes,
        "program": {"name": name, **program, **own.get("program", {}), **changes.get("program", {})},
    }
    return {key: table for key, table in tables.items() if table is not None}


def copy_component(kind, name):
    """Copy a component's file into the working directory, and return the copy's name in recipes."""
    file = Path(f"my_{kind}_{name}.py")
    if not file.exists():
        shutil.copy(importlib.import_module(f"{registry.package(kind)}.{name}").__file__, file)
    return f"{file}:{registry.find(kind, name).__name__}"


def with_copy(tables, kind):
    """Return a recipe's tables with copies in place of the components of one kind."""
    table = tables[kind]
    if isinstance(table, list):
        return tables | {kind: [each | {"name": copy_component(kind, each["name"])} for each in table]}
    return tables | {kind: table | {"name": copy_component(kind, table["name"])}}


def read(tables):
    return resolve(tables, "copies", Path.cwd())


def check(tables):
    return summary(read(tables))


def train(tables):
    return quorate.run(tables, data=".").facts["result"]["parameters_sha256"]


def observe(action, tables):
    """Return an action's result or refusal, and its warnings, as text, in which a copy is spelled like its original."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", QuorateWarning)
        try:
            text = str(action(tables))
        except QuorateError as error:
            text = f"refused: {error}"
    text += str([str(each.message) for each in caught])
    text = re.sub(r"my_\w+\.py:|quorate_own_\w+:", "", text)
    return text.replace("_", "").lower()


def assert_copy_agrees(action, tables, kind):
    """Assert that an action gives the same with a component and with its copy; return whether it was accepted."""
    expected = observe(action, tables)
    found = observe(action, with_copy(tables, kind))
    assert found == expected, f"{tables}\ncopy: {found}\noriginal: {expected}"
    return not expected.startswith("refused")
