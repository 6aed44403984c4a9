"""The ready recipes of split, federated and large-batch training differ in how they train, and in nothing else."""

from __future__ import annotations

import tomllib

import pytest
import torch

from quorate.runs.recipe.recipe import load
from tests.commands import RECIPES

READY = sorted((RECIPES / "paradigms").glob("*.toml"))
PASSES = 20


def test_task_partition_seed_and_machines_are_the_same():
    assert [path.stem for path in READY] == ["federated", "large_batch", "split", "split_fed"]
    tables = [tomllib.loads(path.read_text()) for path in READY]
    for key in ("seed", "task", "partition", "cluster"):
        assert all(table[key] == tables[0][key] for table in tables), key


@pytest.mark.integration
def test_the_same_ten_participants_have_the_same_samples():
    trainings = [(recipe := load(path)).training(recipe.workers, None) for path in READY]
    assert {len(training.shards) for training in trainings} == {10}
    for shards in zip(*(training.shards for training in trainings), strict=True):
        assert all(torch.equal(shard, shards[0]) for shard in shards)


@pytest.mark.integration
@pytest.mark.parametrize("path", READY, ids=lambda path: path.stem)
def test_all_recipes_train_for_the_same_number_of_epochs(path):
    recipe = load(path)
    program, samples = recipe.tables["program"], len(recipe.training(recipe.workers, None).task.train)
    if program["name"] == "federated":
        assert program["cohort"] == recipe.workers
        assert program["rounds"] * program["epochs"] == PASSES
    else:
        at_once = 1 if path.stem == "split" else 10
        assert program["steps"] * program["batch"] * at_once / samples == pytest.approx(PASSES, rel=0.01)
