"""Clients whose model has running statistics: averaged, or kept by each client."""

from __future__ import annotations

import os

import pytest
import torch

from quorate.core.doubts import accepting
from quorate.core.errors import DataError
from quorate.runs import final_model
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import resolve

ALL_CASES = os.environ.get("QUORATE_ALL_CASES") == "1"
TASK = """
import torch
from torch import nn
from quorate.tasks import Data, Task, accuracy

def task():
    x = torch.randn(300, 4, generator=torch.Generator().manual_seed(0)) + 5
    y = (x[:, 0] > 5).long()
    model = lambda: nn.Sequential(nn.BatchNorm1d(4), nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 2))
    train, test = Data(x[:200], y[:200]), Data(x[200:], y[200:])
    return Task(model, nn.functional.cross_entropy, train, test, {"accuracy": accuracy})
"""


def trained(folder, **tables):
    (folder / "task.py").write_text(TASK)
    whole = {
        "workers": 5,
        "task": {"name": "task.py:task"},
        "program": {"name": "federated", "rounds": 30, "cohort": 5, "epochs": 1, "batch": 10},
        "optimizer": {"name": "sgd", "lr": 0.2},
        **tables,
    }
    recipe = resolve(whole, "buffers", folder)
    return runs.simulate(recipe, 5, folder / "run")


@pytest.mark.slow
@pytest.mark.usefixtures("without_reports")
@pytest.mark.parametrize(
    "tables",
    [
        {},
        *({"algorithm": {"name": name}} for name in ("fed_prox", "fed_dyn") if ALL_CASES),
        {"algorithm": {"name": "scaffold"}},
        {"outer_optimizer": {"name": "momentum", "lr": 1.0, "momentum": 0.5}},
        {"codec": [{"name": "error_feedback"}, {"name": "top_k", "ratio": 0.3}]},
        {"aggregator": {"name": "trimmed_mean", "f": 1}},
    ],
)
def test_running_statistics_are_averaged(tmp_path, tables):
    result = trained(tmp_path, **tables)
    assert result["accuracy"] > 0.9
    mean = final_model.load(tmp_path / "run").module[0].running_mean
    assert torch.allclose(mean, torch.full((4,), 5.0), atol=0.4)


@pytest.mark.slow
@pytest.mark.usefixtures("without_reports")
def test_clients_may_keep_their_own(tmp_path):
    trained(tmp_path, buffers={"name": "local"})
    with pytest.raises(DataError, match="personal running statistics are untrained"):
        final_model.load(tmp_path / "run")
    with accepting(["global"]):
        assert torch.equal(final_model.load(tmp_path / "run").module[0].running_mean, torch.zeros(4))
    own = [final_model.load(tmp_path / "run", client=client) for client in range(5)]
    means = [each.module[0].running_mean for each in own]
    assert len({tuple(mean.tolist()) for mean in means}) == 5
    for each, mean in zip(own, means, strict=True):
        assert torch.allclose(mean, torch.full((4,), 5.0), atol=0.8)
        ((output, y),) = final_model.outputs_on_test_data(each)
        assert (output.argmax(1) == y).double().mean() > 0.9
