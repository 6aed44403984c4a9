"""`quorate check` runs the real first step or round, and fails where the run would."""

from __future__ import annotations

import pytest
import torch

import quorate
from quorate.core.errors import QuorateError
from quorate.runs.recipe.recipe import resolve
from quorate.runs.run import simulate
from quorate.runs.workloads.federated import Federated
from tests.runs.check_lines import summary

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("without_reports")]


class NeedsThreeSamples(torch.nn.Linear):
    def forward(self, x):
        if self.training and len(x) < 3:
            raise ValueError("too few samples")
        return super().forward(x)


def build_model():
    return torch.nn.Sequential(NeedsThreeSamples(4, 4), torch.nn.Linear(4, 1))


def failing_metric(output, y):
    raise ValueError("no such class")


def task(samples: int = 40, flaw: str = ""):
    x = torch.randn(samples + 8, 4, generator=torch.Generator().manual_seed(0))
    y = x[:, :1].clone()
    if flaw == "test loss":
        x[-1] = 1e30
    metrics = {"score": failing_metric} if flaw == "metric" else {}
    train = (x[:samples], y[:samples])
    test = (x[samples:], y[samples:])
    return quorate.Task(build_model, torch.nn.functional.mse_loss, train, test, metrics=metrics)


def make_recipe(folder, program, settings, **tables):
    whole = {"workers": 4, "task": {"name": f"{__name__}:task", **settings}, "program": program}
    return resolve(whole | {"optimizer": {"name": "sgd", "lr": 0.1}, **tables}, "recipe", folder)


STEPS = {"name": "synchronous_sgd", "steps": 5, "batch": 5}
ROUNDS = {"name": "federated", "rounds": 3, "batch": 10}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "settings", "tables", "cause"),
    [
        (ROUNDS, {"samples": 48}, {}, "too few samples"),
        (ROUNDS, {"samples": 41}, {}, "client 0 would fail in each round, in its batch of size 1"),
        (STEPS, {"flaw": "test loss"}, {}, "test data is not finite"),
        (STEPS, {"flaw": "metric"}, {"early_stopping": {"metric": "score", "mode": "max"}}, "failed.*no such class"),
        (STEPS | {"name": "split_learning", "cut": 1}, {"samples": 8}, {}, "too few samples"),
        (STEPS | {"name": "pipeline"}, {}, {"workers": 2}, "unit `0` of the model failed.*too few samples"),
        (ROUNDS, {}, {"privacy": {"example_clip_norm": 1.0}}, "one example.*too few samples"),
    ],
    ids=["short last batch", "one client", "final evaluation", "early stopping", "last turn", "pipeline", "DP-SGD"],
)
def test_check_raises_the_error_of_the_run(program, settings, tables, cause, tmp_path):
    recipe = make_recipe(tmp_path, program, settings, **tables)
    with pytest.raises(QuorateError, match=cause):
        simulate(recipe, recipe.workers, tmp_path / "run")
    with pytest.raises(QuorateError, match=cause):
        summary(recipe)


def test_check_warns_of_a_metric_that_fails(tmp_path):
    lines = summary(make_recipe(tmp_path, STEPS, {"flaw": "metric"}))
    assert [label for label, text in lines if "no such class" in text] == ["warning"]


def test_check_writes_no_file_and_spends_no_privacy_budget(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    privacy = {"clip_norm": 0.1, "noise_multiplier": 1.0, "noise": "local", "ledger": "ledger.jsonl"}
    summary(make_recipe(tmp_path, ROUNDS, {}, privacy=privacy))
    assert list(tmp_path.iterdir()) == []


def test_check_says_that_early_stopping_selects_no_personal_model(tmp_path):
    recipe = make_recipe(tmp_path, ROUNDS, {}, algorithm={"name": "ditto"}, early_stopping={"metric": "loss"})
    assert [label for label, text in summary(recipe) if "global model only" in text] == ["model"]


def test_result_names_the_error_of_a_client_that_the_run_has_survived(tmp_path):
    tables = {"comparison": {"clients": 0}, "self_check": {"enabled": False}}
    simulate(make_recipe(tmp_path, ROUNDS, {"samples": 41}, **tables), 4, tmp_path / "run")
    (line,) = Federated().outcome(tmp_path / "run", {})
    assert line.startswith("warning: in 3 of 3 rounds, client 0 sent an error")
    assert "too few samples" in line


@pytest.mark.parametrize(
    ("program", "tables", "setting"),
    [
        (ROUNDS | {"over_selection": 0.5}, {}, "`over_selection` in [program]"),
        (ROUNDS, {"comparison": {"clients": 0, "times": 3}}, "`times` in [comparison]"),
        (ROUNDS | {"quorum": 2}, {"privacy": {"secure_aggregation": True}}, "`quorum` in [program]"),
        (STEPS, {"codec": [{"name": "count_sketch"}]}, "[[codec]]"),
        (STEPS, {"learning_rate": {"name": "steps", "at": [500]}}, "[learning_rate]"),
    ],
)
def test_check_names_a_setting_that_another_makes_idle(program, tables, setting, tmp_path):
    lines = summary(make_recipe(tmp_path, program, {}, **tables))
    assert [label for label, text in lines if text.startswith(f"{setting} has no effect")] == ["settings"]
