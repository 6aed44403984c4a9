"""Programs that divide a model train what a plain loop trains, also with tied and unused parameters."""

from __future__ import annotations

import re

import pytest
import torch
from safetensors.torch import save_file
from torch import nn

import quorate
from quorate.core.errors import RecipeError
from quorate.runs.recipe.recipe import resolve

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("without_reports")]

X = torch.randn(16, 6, generator=torch.Generator().manual_seed(0))
DATA = (X, (X[:, 0] > 0).long())
SHARDED = {"name": "sharded_sgd", "shards": "parameters"}
PIPELINE = {"name": "pipeline", "micro_batches": 2}
SPLIT = {"name": "split_learning", "cut": 1}
GPT = {"name": "language_model", "file": "text.txt", "length": 8, "layers": 2, "width": 8, "heads": 2}


class ReadsWeight(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(6, 8)
        self.hidden = nn.Linear(8, 8)
        self.last = nn.Linear(6, 2)

    def forward(self, x):
        return self.last(self.hidden(self.first(x).relu()) @ self.first.weight)


def build_with_unused():
    model = nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 2))
    model[0].unused = nn.Parameter(torch.ones(1))
    return model


def reads_weight():
    return quorate.Task(ReadsWeight, nn.functional.cross_entropy, DATA, DATA)


def has_unused():
    return quorate.Task(build_with_unused, nn.functional.cross_entropy, DATA, DATA)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "text.txt").write_text("the order came on monday by post. " * 6)


def train(recipe):
    return quorate.run(recipe, data=".")


def make_recipe(task, program, **more):
    return {
        "workers": 2,
        "task": task,
        "program": {"steps": 2, "batch": 64, **program},  # all samples
        "optimizer": {"name": "sgd", "lr": 0.1, "weight_decay": 0.1},
        "diagnosis": {"trials": 0},
        **more,
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    ("table", "program"),
    [
        *((GPT, each) for each in (SHARDED, SHARDED | {"shards": "gradients"}, PIPELINE)),
        *(({"name": f"{__name__}:reads_weight"}, each) for each in (SHARDED, PIPELINE, SPLIT)),
    ],
)
def test_model_that_reuses_a_weight_equals_plain_loop(table, program, tmp_path):
    task = resolve(make_recipe(table, program), "plain", tmp_path).task(tmp_path)
    torch.manual_seed(0)
    model = task.model()
    save_file(model.state_dict(), "initial.safetensors")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, weight_decay=0.1)
    for _ in range(2):
        optimizer.zero_grad()
        task.loss(model(task.train.x), task.train.y).backward()
        optimizer.step()
    result = train(make_recipe(table | {"weights": "initial.safetensors"}, program))
    torch.testing.assert_close(result.model.state_dict(), model.state_dict())


@pytest.mark.parametrize(("program", "more"), [(SPLIT, {}), (PIPELINE, {"mesh": {"within": 2}})])
def test_unsupported_division_of_gpt_names_another_program(program, more):
    with pytest.raises(RecipeError, match=r"(?s)a model of `language_model`.*in \[program\]"):
        train(make_recipe(GPT, program, **more))


@pytest.mark.parametrize(("program", "more"), [(SHARDED, {}), (PIPELINE, {"workers": 4, "mesh": {"data": 2}})])
def test_unused_parameter_is_not_decayed_with_a_codec(program, more):
    recipe = make_recipe({"name": f"{__name__}:has_unused"}, program, codec=[{"name": "int8"}], **more)
    assert train(recipe).model[0].unused.item() == 1


@pytest.mark.parametrize("program", [SHARDED, PIPELINE])
def test_hint_for_default_l2_gives_the_undivided_model(program, tmp_path):
    rows = [f"{number * 0.37:.2f},{number * 7 % 11 / 3:.2f},{'yes' if number % 3 else 'no'}" for number in range(50)]
    (tmp_path / "rows.csv").write_text("\n".join(["age,dose,sick", *rows]))
    task = {"name": "table", "file": "rows.csv", "target": "sick"}
    sgd = {"name": "sgd", "lr": 0.1}
    with pytest.raises(RecipeError, match=r"l2 = 0 in \[task\]") as refusal:
        train(make_recipe(task, program, optimizer=sgd))
    decay = float(re.search(r"weight_decay = (\S+)", str(refusal.value))[1])
    divided = train(make_recipe(task | {"l2": 0}, program, optimizer=sgd | {"weight_decay": decay}))
    whole = train(make_recipe(task, {"name": "synchronous_sgd"}, optimizer=sgd))
    torch.testing.assert_close(divided.model.state_dict(), whole.model.state_dict())


@pytest.mark.parametrize("program", [SHARDED, PIPELINE], ids=["sharded", "pipeline"])
def test_lazy_module_is_refused_with_a_hint(program, tmp_path):
    def build():
        return nn.Sequential(nn.LazyLinear(8), nn.ReLU(), nn.Linear(8, 2))

    task = quorate.Task(build, nn.functional.cross_entropy, DATA, DATA)
    with pytest.raises(RecipeError, match="belongs to a lazy module"):
        quorate.run(task, program=program, steps=2, batch=4, simulate=2, out=tmp_path / "run")
