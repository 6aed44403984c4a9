import tomllib
from dataclasses import replace
from pathlib import Path

import pytest
import torch

import quorate
from quorate.core.release_rules import ReleaseRules
from quorate.runs import run_folder
from quorate.runs.recipe.evaluation_interval import settle_evaluation_interval
from quorate.runs.recipe.recipe import resolve


def make_recipe(steps, program=None, **tables):
    program = {"name": "synchronous_sgd", "steps": steps, "batch": 4, **(program or {})}
    whole = {"workers": 2, "task": {"name": "digits"}, "program": program, "optimizer": {"name": "sgd", "lr": 0.1}}
    return resolve(whole | tables, "recipe", Path())


def find_interval(recipe, train=8_000, test=2_000):
    train, test = (quorate.Data(torch.empty(n, 0), torch.empty(n, 0)) for n in (train, test))
    task = quorate.Task(torch.nn.Identity, torch.nn.functional.mse_loss, train, test)
    return settle_evaluation_interval(recipe, task, 2).record.evaluate


@pytest.mark.parametrize(
    ("steps", "test", "interval"),
    [(200, 2_000, 50), (201, 2_000, 100), (9_999, 100, 50), (9_999, 101, 100), (9_999, 0, 50), (9_999, 5_000, 1_000)],
)
def test_the_interval_follows_the_test_data_up_to_an_epoch(steps, test, interval):
    assert find_interval(make_recipe(steps), test=test) == interval


@pytest.mark.parametrize(("epochs", "evaluations"), [(1, 4), (10, 10)])
@pytest.mark.parametrize("rows", [8_000, 800_000])
def test_the_number_of_evaluations_does_not_grow_with_the_data(rows, epochs, evaluations):
    steps = epochs * rows // 8
    assert steps / find_interval(make_recipe(steps), rows, rows // 4) == evaluations


def test_early_stopping_can_end_a_run_of_few_epochs():
    assert find_interval(make_recipe(1_500, early_stopping={"metric": "loss", "patience": 5})) == 100


def test_given_intervals_and_earlier_runs_are_kept():
    assert find_interval(make_recipe(9_999, record={"evaluate": 50})) == 50
    assert find_interval(replace(make_recipe(9_999), run_rules=ReleaseRules(before_0_6=True))) == 50


def test_the_default_survives_toml_and_keeps_the_stored_digest():
    recipe = make_recipe(9_999)
    assert find_interval(resolve(tomllib.loads(recipe.to_toml()), "recipe", Path())) == 1_000
    assert run_folder._hash_recipe(recipe) == run_folder._hash_recipe(make_recipe(9_999, record={"evaluate": 50}))


def test_the_interval_meets_barriers():
    recipe = make_recipe(
        9_999, {"name": "sparse_server", "barrier": 30, "staleness": 2}, task={"name": "sparse_clicks"}
    )
    assert find_interval(recipe) == 1_020


@pytest.mark.integration
def test_a_run_stores_its_interval(tmp_path):
    quorate.run(tomllib.loads(make_recipe(201).to_toml()), out=tmp_path / "run")
    assert run_folder.read_run_recipe(tmp_path / "run").record.evaluate == 100


def test_early_stopping_pays_for_validation_and_test_data():
    train, test, validation = (quorate.Data(torch.empty(n, 0), torch.empty(n, 0)) for n in (8_000, 400, 200))
    task = quorate.Task(torch.nn.Identity, torch.nn.functional.mse_loss, train, test, validation=validation)
    recipe = make_recipe(99_999, early_stopping={"metric": "loss"})
    assert settle_evaluation_interval(recipe, task, 2).record.evaluate == 4 * (400 + 200) // 8
