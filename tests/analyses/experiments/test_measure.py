"""What is compared, and which end of it is better."""

from __future__ import annotations

import json

import pytest
import torch
from torch import nn

import quorate
from quorate.analyses.experiments import commands
from quorate.analyses.experiments.experiment import Options
from quorate.analyses.experiments.measure import Measure, parse_metric_options
from quorate.core.errors import QuorateError, RecipeError
from quorate.runs.recipe.given import build_recipe_source
from quorate.runs.report.target import Target
from quorate.tasks import Task
from tests.analyses.experiments.made import outcome


def test_default_metric_is_accuracy_or_else_an_available_one():
    assert Measure.from_outcomes(None, [outcome(0.5)]).name == "accuracy"
    assert Measure.from_outcomes(None, [outcome(0.5, metrics={"rmse": 3.0}, accuracy=None)]).name == "rmse"
    assert Measure.from_outcomes("bytes", [outcome(0.5), outcome(None)]).value(outcome(0.5)) == 1000
    with pytest.raises(QuorateError, match="no metric `acuracy`\nhint: did you mean `accuracy`"):
        Measure.from_outcomes("acuracy", [outcome(0.5)])


@pytest.mark.parametrize(("name", "rises"), [("accuracy", True), ("loss", False), ("rmse", False), ("bytes", False)])
def test_lower_is_better_for_losses_and_costs(name, rises):
    assert Measure(name).rises == rises


@pytest.mark.parametrize(
    ("metric", "value", "title", "text"),
    [
        (None, 2.0, "time until accuracy 0.35", "2.00 s"),
        ("steps", 4, "steps until accuracy 0.35", "4"),
        ("bytes", 400, "bytes until accuracy 0.35", "400 B"),
    ],
)
def test_target_metric_is_the_cost_of_first_reaching_it(metric, value, title, text, tmp_path):
    lines = [{"step": step, "clock_seconds": step / 2, "bytes": 100 * step, "accuracy": step / 10} for step in (2, 4)]
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    run, until = outcome(0.6, str(tmp_path)), parse_metric_options("accuracy=0.35", metric)
    measure = Measure(until.cost, until.target)
    assert (measure.value(run), measure.title, measure.text(value)) == (value, title, text)
    assert not measure.rises
    assert Measure(until.cost, Target("accuracy", 0.95)).value(run) is None


def test_unknown_cost_for_a_target_is_refused():
    with pytest.raises(QuorateError, match="`step` is not a cost of reaching"):
        parse_metric_options("accuracy=0.9", "step")


def task_with(name, **attributes):
    """A regression whose only metric is the mean squared error, under some name."""

    def metric(output, y):
        return float((output - y).square().mean())

    vars(metric).update(attributes)
    x = torch.randn(60, 2, generator=torch.Generator().manual_seed(0))
    y = x.sum(dim=1, keepdim=True)
    return Task(lambda: nn.Linear(2, 1), nn.functional.mse_loss, (x[:40], y[:40]), (x[40:], y[40:]), {name: metric})


TABLES = {"program": {"name": "synchronous_sgd", "steps": 10}, "optimizer": {"name": "sgd", "lr": 0.1}, "simulate": 1}
RATES = {"optimizer.lr": [1e-6, 0.1]}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "attributes", "mode", "best"),
    [("mse", {}, None, 0.1), ("gain", {"higher_is_better": False}, None, 0.1), ("mse", {}, "max", 1e-6)],
)
def test_a_sweep_ranks_by_the_direction_of_its_metric(tmp_path, monkeypatch, name, attributes, mode, best):
    monkeypatch.chdir(tmp_path)
    found = commands.sweep(
        build_recipe_source(task_with(name, **attributes), {key: TABLES[key] for key in ("program", "optimizer")}),
        RATES,
        Options(1, 0, 1, processes=1),
        parse_metric_options(None, None, mode),
    )
    assert found.ranking[0].variant.settings == {"optimizer.lr": best}


@pytest.mark.parametrize(
    ("call", "hint"),
    [
        (lambda task: quorate.sweep(task, RATES, **TABLES), "--mode max"),
        (lambda task: quorate.compare(task, tune=RATES, **TABLES), "--mode max"),
        (lambda task: quorate.sweep(task, RATES, target="cost=1", **TABLES), "cost<=1"),
        (lambda task: quorate.compare(task, target="cost=1", **TABLES), "cost<=1"),
    ],
)
def test_an_unknown_direction_is_asked_for_before_any_training(tmp_path, monkeypatch, call, hint):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(RecipeError, match=hint):
        call(task_with("cost"))
    assert not list(tmp_path.iterdir())


def test_a_target_is_reached_in_the_direction_that_the_user_or_the_name_gives():
    texts = ("cost<=1", "cost>=1", "mse=1", "r2=1")
    assert [Target.parse(text).is_reached_by(0.5) for text in texts] == [True, False, True, False]
    assert Target.parse("cost=1", "min").is_reached_by(0.5)
    with pytest.raises(QuorateError, match="contradicts"):
        Target.parse("cost<=1", "max")
