from __future__ import annotations

import copy
import math
from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import quorate
from quorate.core.errors import QuorateError, QuorateWarning, RecipeError
from quorate.core.release_rules import RULES_OF_0_9
from quorate.core.settings import EarlyStoppingSettings
from quorate.runs import run as runs
from quorate.runs import run_folder
from quorate.runs.early_stopping import BestModel, TrainingEnded, make_best_model
from quorate.runs.engines.elastic import Elastic
from quorate.runs.recipe.given import build_recipe_source
from quorate.runs.recipe.recipe import load, resolve
from quorate.runs.report import run_record, table
from quorate.tasks import Data, Task, accuracy
from quorate.tasks.data.validation import hold_out
from tests.commands import metrics, write_recipe
from tests.runs.check_lines import summary

pytestmark = pytest.mark.usefixtures("without_reports")


def test_the_best_model_is_kept():
    best = BestModel(EarlyStoppingSettings(metric="accuracy", patience=2))
    best.evaluated(1, torch.tensor([1.0]), {"accuracy": 0.5})
    best.evaluated(2, torch.tensor([2.0]), {"accuracy": 0.7})
    best.evaluated(3, torch.tensor([3.0]), {"accuracy": 0.6})
    with pytest.raises(TrainingEnded):
        best.evaluated(4, torch.tensor([4.0]), {"accuracy": 0.7})
    assert (best.parameters, best.step, best.value) == (torch.tensor([2.0]), 2, 0.7)


def test_lowest_loss_is_best_and_an_unknown_metric_is_refused():
    best = BestModel(EarlyStoppingSettings(metric="loss"))
    for step, value in enumerate([3.0, float("nan"), 1.0, 2.0]):
        best.evaluated(step, torch.tensor([float(step)]), {"test_loss": value})
    assert best.step == 2
    with pytest.raises(QuorateError, match="needs `auc`, but the task measures accuracy"):
        BestModel(EarlyStoppingSettings(metric="auc")).evaluated(1, torch.zeros(1), {"accuracy": 1.0})


def stopping(folder):
    """A learning rate that is too large after the first steps: the model gets worse."""
    changes = {
        "workers": 2,
        "program": {"name": "local_sgd", "steps": 4000},
        "period": {"name": "every", "tau": 5},
        "optimizer": {"name": "adam", "lr": 0.5},
        "record": {"evaluate": 10, "metrics": 10, "checkpoint": 0},
        "early_stopping": {"metric": "accuracy", "patience": 3, "validation": 0.1},
    }
    return write_recipe(folder, changes)


@pytest.mark.processes
def test_simulated_and_real_runs_end_alike(tmp_path):
    recipe = load(stopping(tmp_path))
    simulated = runs.simulate(recipe, 2, tmp_path / "simulated")
    real = runs.processes(recipe, 2, tmp_path / "real")
    for name in ("accuracy", "loss", "steps", "parameters_sha256"):
        assert simulated[name] == real[name]
    assert simulated["steps"] < 4000
    assert simulated["selected_on"] == real["selected_on"] == "validation"
    assert "validation_accuracy" in metrics(tmp_path / "real")[0]
    for name in ("simulated", "real"):
        why = run_folder.read(tmp_path / name)["ended_early"]
        assert why.startswith("`validation_accuracy` has not improved since step ")
    assert load_file(tmp_path / "real" / "parameters.safetensors").keys()


@pytest.mark.slow
@pytest.mark.processes
def test_ranks_that_wait_for_a_reduce_scatter_notice_the_end(tmp_path):
    changes = {
        "workers": 2,
        "program": {"name": "streaming_sgd", "steps": 4000, "scatter": True},
        "codec": [{"name": "int4"}],
        "optimizer": {"name": "adam", "lr": 0.5},
        "processes": {"timeout": 3000},
        "record": {"evaluate": 10, "metrics": 10, "checkpoint": 0},
        "early_stopping": {"metric": "accuracy", "patience": 3, "validation": 0.1},
    }
    assert runs.processes(load(write_recipe(tmp_path, changes)), 2, tmp_path / "real")["steps"] < 4000


def linear():
    model = nn.Linear(20, 2)
    nn.init.zeros_(model.weight), nn.init.zeros_(model.bias)
    return model


def noisy_task(seed=0, signal=1.0, metrics=None):
    """Few samples with noisy labels, on which a linear model overfits; without a signal, labels are coin flips."""
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(160, 20, generator=generator)
    y = (signal * x[:, 0] + torch.randn(160, generator=generator) > 0).long()
    return Task(
        linear,
        nn.functional.cross_entropy,
        Data(x[:100], y[:100]),
        Data(x[100:], y[100:]),
        metrics or {"accuracy": accuracy},
    )


def recipe_for(task, stopping, steps=60, batch="full", lr=0.2, **tables):
    program = {"name": "synchronous_sgd", "steps": steps, "batch": batch}
    given = {"program": program, "optimizer": {"name": "sgd", "lr": lr}, "record": {"evaluate": 1, "checkpoint": 2}}
    given |= {"diagnosis": {"trials": 0}} | ({} if stopping is None else {"early_stopping": stopping})
    return replace(resolve(*build_recipe_source(task, given | tables)), workers=2)


@pytest.mark.integration
@pytest.mark.parametrize("has_own", [False, True])
def test_the_model_is_that_of_a_plain_loop_with_early_stopping(tmp_path, has_own):
    split = hold_out(noisy_task(), 0.3, by_owner=True)
    train, validation, model = split.train, split.validation, linear()
    assert len(torch.cat([train.x, validation.x]).unique(dim=0)) == 100
    optimizer, best, step = torch.optim.SGD(model.parameters(), lr=0.2), (math.inf, 0, model), 0
    while step - best[1] < 3:
        optimizer.zero_grad()
        split.loss(model(train.x), train.y).backward()
        optimizer.step()
        step, loss = step + 1, split.loss(model(validation.x), validation.y).item()
        best = (loss, step, copy.deepcopy(model)) if loss < best[0] else best
    stopping = {"metric": "loss", "patience": 3} | ({} if has_own else {"validation": 0.3})
    result = runs.simulate(recipe_for(split if has_own else noisy_task(), stopping), 2, tmp_path / "run")
    assert 4 < result["steps"] == step < 60
    assert result["selected_on"] == "validation"
    assert result["loss"] == pytest.approx(split.loss(best[2](split.test.x), split.test.y).item(), rel=1e-5)
    torch.testing.assert_close(load_file(tmp_path / "run" / "parameters.safetensors"), dict(best[2].state_dict()))


@pytest.mark.integration
def test_on_random_labels_only_a_selection_on_test_data_seems_to_gain(tmp_path):
    """Test labels and their opposites are equally likely, so a model that ignores both has 50 % on average, exactly."""

    def mean_accuracy(**more):
        stopping, task, found = {"metric": "accuracy", "patience": 0, **more}, noisy_task(signal=0.0), []
        for y in (task.test.y, 1 - task.test.y):
            recipe = recipe_for(replace(task, test=Data(task.test.x, y)), stopping, 30, 4, 3.0)
            found.append(runs.simulate(recipe, 2, tmp_path / f"{len(found)}-{len(more)}")["accuracy"])
        return sum(found) / 2

    assert mean_accuracy() == pytest.approx(0.5)
    assert mean_accuracy(validation=0) > 0.55


def test_a_tenth_is_held_out_by_default_except_in_a_run_of_0_9():
    recipe = recipe_for(noisy_task(), {"metric": "loss"})
    new, stored = (each.task(None) for each in (recipe, replace(recipe, run_rules=RULES_OF_0_9)))
    assert (len(new.train), len(new.validation)) == (90, 10)
    assert (len(stored.train), stored.validation) == (100, None)


@pytest.mark.integration
def test_a_selection_on_test_data_is_marked(tmp_path):
    recipe = recipe_for(noisy_task(), {"metric": "loss", "validation": 0}, 3)
    assert [label for label, text in summary(recipe, None) if "optimistic" in text] == ["model"]
    assert runs.simulate(recipe, 2, tmp_path / "run")["selected_on"] == "test"
    assert "their metrics are optimistic" in repr(quorate.load(tmp_path / "run"))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("stopping", "evaluate", "words"),
    [({"patience": 2}, 1, "it has no `metric`"), ({"metric": "loss"}, 0, "not evaluated before the last step")],
)
def test_early_stopping_without_an_effect_is_refused_unless_the_run_is_stored(tmp_path, stopping, evaluate, words):
    recipe = recipe_for(noisy_task(), stopping, 3, record={"evaluate": evaluate})
    for attempt in (lambda: summary(recipe, None), lambda: runs.simulate(recipe, 2, tmp_path / "run")):
        with pytest.raises(RecipeError, match=words):
            attempt()
    assert runs.simulate(replace(recipe, run_rules=RULES_OF_0_9), 2, tmp_path / "run")["steps"] == 3


@pytest.mark.integration
def test_a_short_run_is_evaluated_often_enough_by_default(tmp_path):
    stopping = {"metric": "loss", "patience": 3, "validation": 0.3}
    default = runs.simulate(recipe_for(noisy_task(), stopping, 45, record={}), 2, tmp_path / "default")
    given = runs.simulate(recipe_for(noisy_task(), stopping, 45, record={"evaluate": 5}), 2, tmp_path / "given")
    assert default["steps"] < 45
    assert default["parameters_sha256"] == given["parameters_sha256"]


def test_a_metric_that_is_never_a_number_selects_nothing(tmp_path):
    recipe = recipe_for(noisy_task(metrics={"auc": lambda output, y: math.nan}), {"metric": "auc", "patience": 1}, 3)
    result = runs.simulate(recipe, 2, tmp_path / "run")
    assert (result["steps"], result.get("selected_on")) == (3, None)
    assert "no evaluation produced a value" in run_folder.read(tmp_path / "run")["selection_warning"]


def test_an_unknown_direction_is_asked_for_unless_a_release_has_begun_the_run(tmp_path):
    recipe = recipe_for(noisy_task(metrics={"score": accuracy}), {"metric": "score"})
    for attempt in (lambda: summary(recipe, None), lambda: runs.simulate(recipe, 2, tmp_path / "run")):
        with pytest.raises(RecipeError, match=r'mode = "max" in \[early_stopping\]'):
            attempt()
    assert not (tmp_path / "run").exists()
    with pytest.warns(QuorateWarning, match="assumption that higher `score` is better"):
        assert make_best_model(replace(recipe, old_reading=True), recipe.training(2, None)).settings.mode == "max"


@pytest.mark.integration
def test_a_resumed_run_selects_the_same_model(tmp_path):
    def interrupt(step, measures):
        if step == whole["steps"] - 1:
            raise KeyboardInterrupt

    recipe = recipe_for(noisy_task(), {"metric": "loss", "patience": 5, "validation": 0.3})
    whole = runs.simulate(recipe, 2, tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        runs.simulate(recipe, 2, tmp_path / "run", None, interrupt)
    resumed = runs.resume(tmp_path / "run")
    assert (resumed["parameters_sha256"], resumed["steps"]) == (whole["parameters_sha256"], whole["steps"])


@pytest.mark.parametrize(
    ("test_keys", "by_owner", "is_whole"), [(100, True, True), (0, True, False), (100, False, False)]
)
def test_whole_owners_are_held_out_if_the_test_data_have_other_owners(test_keys, by_owner, is_whole):
    task = noisy_task()
    train = Data(task.train.x, task.train.y, torch.arange(100) // 2)
    test = Data(task.test.x, task.test.y, test_keys + torch.arange(60))
    held = hold_out(replace(task, train=train, test=test), 0.3, by_owner=by_owner)
    trained, validated = set(held.train.key.tolist()), set(held.validation.key.tolist())
    assert (len(trained), len(validated)) == (35, 15) if is_whole else len(trained) == 50


def test_tuning_with_early_stopping_never_reads_the_test_data(tmp_path):
    def metric(output, y):
        sizes.add(len(y))
        return 0.5

    sizes = set()
    recipe = recipe_for(noisy_task(metrics={"f1": metric}), {"metric": "f1", "validation": 0.1}, 2)
    runs.simulate(recipe.with_task({"validation_share": 0.2}), 2, tmp_path / "run")
    assert sizes == {20, 8}


@pytest.mark.integration
def test_epochs_are_turned_into_steps(tmp_path):
    recipe = write_recipe(tmp_path, {"program": {"name": "synchronous_sgd", "epochs": 2, "batch": 32}})
    result = runs.simulate(load(recipe), 4, tmp_path / "run")
    assert result["steps"] == -(-2 * 1437 // 128)
    with pytest.raises(RecipeError, match=r"\[program\] has `steps` and `epochs`"):
        load(write_recipe(tmp_path, {"program": {"name": "synchronous_sgd", "epochs": 2, "steps": 2}}))
    with pytest.raises(RecipeError, match="got 0"):
        load(write_recipe(tmp_path, {"program": {"name": "synchronous_sgd", "epochs": 0}}))


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"buffers": {"name": "local"}}, r"`local` is for clients of a federation"),
        ({"early_stopping": {"validation": 0.1}}, "has `validation`, but no `metric`"),
        (
            {"early_stopping": {"metric": "loss"}, "program": {"name": "pipeline", "steps": 5}},
            "holds part of the model on other ranks",
        ),
        (
            {"buffers": {"name": "first"}, "program": {"name": "local_sgd", "steps": 5}},
            "`first` needs workers with equal",
        ),
    ],
)
def test_impossible_rules_are_refused(tmp_path, changes, message):
    with pytest.raises(RecipeError, match=message):
        load(write_recipe(tmp_path, changes))


def test_an_elastic_run_refuses_early_stopping_unless_it_is_stored(tmp_path):
    path, lines = write_recipe(tmp_path, {"early_stopping": {"metric": "loss", "validation": 0.5}}), []
    with pytest.raises(RecipeError, match="has no effect with --elastic"):
        Elastic().prepare(load(path), 2, None, lines.append)
    prepared = Elastic().prepare(replace(load(path), run_rules=RULES_OF_0_9), 2, None, lines.append)
    assert "has no effect with --elastic" in prepared.facts["selection_warning"]
    assert [line for line in lines if "early" in line] == [prepared.facts["selection_warning"]]
    assert prepared.training.task.validation is None


@pytest.mark.integration
def test_runs_with_other_test_targets_are_not_comparable(tmp_path):
    task = noisy_task()
    tasks = [task, replace(task, test=Data(task.test.x + 1, task.test.y)), replace(task, test=task.train)]
    for number, each in enumerate(tasks):
        runs.simulate(recipe_for(each, None, 1), 2, tmp_path / str(number))
    records = [run_record.load(tmp_path / name) for name in "012"]
    assert table.describe_selection(records[:2]) == []
    assert "not comparable" in table.describe_selection(records)[0]
