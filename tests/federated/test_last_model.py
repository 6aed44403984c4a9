"""The last model of a federation is a candidate for early stopping."""

import json

import pytest
from safetensors.torch import load_file

from quorate.federated import scoring
from quorate.federated.statistics.attempts import Incomplete, Missing
from quorate.runs import run_folder
from tests.runs.federation.given_model import SECURE, run_simulated

SCRIPT = """
import torch
def model():
    layer = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(layer.weight)
    return layer
train_data = test_data = torch.ones(60, 1), torch.full((60, 1), 3.0)
"""
RECIPE = """
workers = 3
task = {name = "script", file = "line.py", loss = "mse_loss", metrics = []}
program = {name = "federated", rounds = 1, batch = "full"}
early_stopping = {metric = "loss", validation = 0.25}
comparison = {clients = 0}
diagnosis = {trials = 0}
"""


def train(folder, lr, more=""):
    (folder / "line.py").write_text(SCRIPT)
    where = run_simulated(folder, f'{RECIPE}optimizer = {{name = "sgd", lr = {lr}}}\n{more}')
    return where, load_file(where / "parameters.safetensors")["weight"].item()


@pytest.mark.integration
@pytest.mark.parametrize(("lr", "expected", "more"), [(0.1, 0.6, ""), (1.1, 0.0, ""), (0.1, 0.6, SECURE)])
def test_the_last_model_is_the_result_only_if_it_is_better(tmp_path, lr, expected, more):
    where, weight = train(tmp_path, lr, more)
    assert weight == pytest.approx(expected, abs=1e-4)
    last = json.loads((where / "metrics.jsonl").read_text().splitlines()[-1])
    assert last["last_clients_loss"] == pytest.approx((6 * lr - 3) ** 2, abs=1e-3)


def test_clients_that_cannot_score_the_last_model_cause_a_warning(tmp_path, monkeypatch):
    async def fail(self, format, arguments, sites, *others):
        raise Incomplete(dict.fromkeys(sites, Missing("error", "its disk is full")))

    monkeypatch.setattr(scoring._MarkedAttempts, "run", fail)
    where, weight = train(tmp_path, 0.1)
    assert weight == pytest.approx(0.6)
    assert "its disk is full" in run_folder.read(where)["selection_warning"]
