"""One run on each engine, started as a user starts it, gives the parameters of a plain PyTorch loop."""

from __future__ import annotations

import runpy

import pytest
import torch
from safetensors.torch import load_file

from quorate.runs import run_folder
from tests import copies
from tests.commands import output_of

STEPS, LR = 5, 0.25
TASK = """
import torch
from torch import nn

from quorate import Data, Task

generator = torch.Generator().manual_seed(0)
X, Y = torch.randn(16, 3, generator=generator), torch.arange(16) % 2
WEIGHT = torch.randn(2, 3, generator=generator)


def build_model():
    model = nn.Linear(3, 2)
    model.load_state_dict({"weight": WEIGHT, "bias": torch.zeros(2)})
    return model


def task():
    return Task(build_model, nn.functional.cross_entropy, Data(X, Y), Data(X, Y))
"""
RECIPE = f"""
workers = 2
task = {{name = "task.py:task"}}
optimizer = {{name = "sgd", lr = {LR}}}
"""
# Each of the two workers takes its whole half of the data, so a step is one of gradient descent on all data.
SYNCHRONOUS = f'program = {{name = "synchronous_sgd", steps = {STEPS}, batch = 8}}'
FEDERATED = f"""
program = {{name = "federated", rounds = {STEPS}, cohort = 2, quorum = 2, epochs = 1, batch = 8, patience = 200.0}}
comparison = {{local_only = false, pooled = false}}
"""
ENGINES = {
    "simulator": (SYNCHRONOUS, "--simulate", 2),
    "processes": (SYNCHRONOUS, "--workers", 2),
    "elastic": (SYNCHRONOUS, "--workers", 2, "--elastic"),
    "federation": (FEDERATED, "--workers", 2),
}


def train_plainly(task_file):
    task = runpy.run_path(str(task_file))
    model = task["build_model"]()
    optimizer = torch.optim.SGD(model.parameters(), lr=LR)
    for _ in range(STEPS):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(task["X"]), task["Y"]).backward()
        optimizer.step()
    return dict(model.state_dict())


@pytest.mark.promise
@pytest.mark.processes
@pytest.mark.parametrize("copied", [pytest.param("commands", marks=pytest.mark.engine_run), "none"])
@pytest.mark.parametrize(
    "engine", [pytest.param(each, marks=pytest.mark.torchft if each == "elastic" else ()) for each in ENGINES]
)
def test_a_run_ends_with_the_parameters_of_a_plain_loop(engine, copied, tmp_path):
    program, *flags = ENGINES[engine]
    (tmp_path / "task.py").write_text(TASK)
    (tmp_path / "recipe.toml").write_text(RECIPE + program)
    run = tmp_path / "run"
    with copies.copying(copied):  # new interpreters take seconds to import torch
        status, _, errors = output_of("run", tmp_path / "recipe.toml", *flags, "--out", run)
    assert status == 0, errors
    assert run_folder.read(run)["engine"] == engine
    torch.testing.assert_close(load_file(run / "parameters.safetensors"), train_plainly(tmp_path / "task.py"))
    assert (run / "report.html").is_file()
