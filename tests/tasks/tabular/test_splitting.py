from dataclasses import replace

import numpy as np
import polars as pl
import pytest
import torch

from quorate.core.errors import DataError, RecipeError
from quorate.core.prng import Rand
from quorate.federated.evaluation import ClientTestData, split_samples, split_validation_samples
from quorate.federated.statistics.records import find_test_rows
from quorate.proofs.procedure import make_job
from quorate.runs.federation.relayed.ranks import select_client_shard
from quorate.runs.proofs.recipe_procedure import RecipeProcedure
from quorate.runs.recipe.recipe import parse
from quorate.tasks.data.held_out import split_indices
from quorate.tasks.data.stratified import Splitter
from tests.tasks.data_gate.sites import load_guarded, table
from tests.tasks.tabular.tables import build_recipe, draw_patients, list_marks, load

NATURAL = {"partition": {"name": "natural"}}


@pytest.mark.integration
def test_each_class_gets_its_share_and_the_split_follows_the_seed(tmp_path):
    tasks = [load(tmp_path, draw_patients(), {"seed": seed}) for seed in (0, 1)]
    assert [each.test.y.bincount().tolist() for each in tasks] == [[16, 4]] * 2
    assert list_marks(tasks[0].records.test) != list_marks(tasks[1].records.test)
    assert torch.equal(load(tmp_path, None, {"seed": 1}, split_seed=0).test.x, tasks[0].test.x)


@pytest.mark.integration
def test_proof_seed_does_not_change_the_data_split(tmp_path):
    draw_patients().write_csv(tmp_path / "t.csv")
    recipe = build_recipe(tmp_path, {"seed": 3})
    procedure, earlier = (RecipeProcedure(each, 1, tmp_path) for each in (recipe, replace(recipe, old_splits=True)))
    job = make_job(earlier, "0" * 32, 1)
    assert torch.equal(procedure.training(job.rand).task.train.x, procedure.data.x)
    assert torch.equal(procedure.choose_splits(job).data.x, earlier.data.x)


def test_each_row_has_the_same_chance():
    target = np.array([0] * 7 + [1] * 3)
    chosen = np.mean([Splitter(seed, True).choose(target, None, None, 0.2, "test") for seed in range(400)], axis=0)
    assert abs(chosen - 0.2).max() < 4 * np.sqrt(0.2 * 0.8 / 400)


def test_owners_that_are_too_small_are_split_together():
    assert Splitter(0, True).choose(np.arange(50) % 2, None, np.arange(50), 0.2, "test").sum() == 10


@pytest.mark.integration
@pytest.mark.parametrize("settings", [{"group": "patient"}, {"target": "age", "validation": 0.25}])
def test_a_site_holds_out_the_rows_that_it_does_in_a_simulation(tmp_path, settings):
    sites = [draw_patients(rows, seed, visits=2) for seed, rows in enumerate((60, 80))]
    sites[1] = sites[1].with_columns(pl.col("patient").str.replace("P1", "P0"))  # each site counts from the start
    settings = {"predictors": ["mark"], **settings}
    alone = [mark for site in sites for mark in list_marks(load(tmp_path, site, **settings).records.test)]
    for number, site in enumerate(sites):
        site.write_csv(tmp_path / f"site{number}.csv")
    assert list_marks(load(tmp_path, None, NATURAL, file="site*.csv", **settings).records.test) == alone
    together = pl.concat([site.with_columns(site=pl.lit(name)) for site, name in zip(sites, "ba", strict=True)])
    assert list_marks(load(tmp_path, together, NATURAL, owner="site", **settings).records.test) == alone


def test_no_split_separates_a_group(tmp_path):
    frame = draw_patients(200, visits=4).sample(fraction=1.0, shuffle=True, seed=0)
    frame[:100].write_csv(tmp_path / "a.csv")
    frame[100:].write_csv(tmp_path / "b.csv")
    people = dict(zip(frame["mark"], frame["patient"], strict=True))
    stopping = {"early_stopping": {"metric": "accuracy", "validation": 0.2}}
    task = load(tmp_path, None, stopping, file="?.csv", group="patient")
    parts = [task.records.test, task.records.validation]
    kept, held = split_samples(task, torch.arange(len(task.train)), 0.25, 0, Rand(0))
    parts += [
        task.records.train.select(each.numpy())
        for each in (held, *split_validation_samples(task, kept, 0.2, 0, Rand(0)))
    ]
    ids = [{people[mark] for mark in list_marks(each)} for each in parts]
    assert all(ids)
    assert sum(map(len, ids)) == len(set.union(*ids)) == 50


@pytest.mark.integration
@pytest.mark.parametrize("name", ["iid", "dirichlet", "shards", "by_size"])
def test_a_partition_gives_all_rows_of_a_group_to_one_worker(tmp_path, name):
    frame = draw_patients(80, visits=4).sample(fraction=1.0, shuffle=True, seed=0)
    frame.write_csv(tmp_path / "t.csv")
    people = dict(zip(frame["mark"], frame["patient"], strict=True))
    recipe = build_recipe(tmp_path, {"partition": {"name": name, "seed": 1}}, group="patient")
    training = recipe.training(3, tmp_path)
    rows = training.task.records.train
    ids = [{people[mark] for mark in list_marks(rows.select(shard.numpy()))} for shard in training.shards]
    assert sum(map(len, ids)) == len(set.union(*ids)) == 16
    assert torch.cat(training.shards).sort().values.tolist() == list(range(64))
    assert torch.equal(select_client_shard(recipe, training.task, (1, 3)), training.shards[1])
    common = ClientTestData("all", torch.arange(16))
    tested = [find_test_rows(training, client, shard, common)[1] for client, shard in enumerate(training.shards)]
    assert sorted(map(len, tested)) == [4, 4, 8]
    assert sum(training.task.records.test.select(each.numpy()).count_people() for each in tested) == 4
    with pytest.raises(RecipeError, match="17 workers can't share the 16 groups"):
        recipe.prepare(training.task, 17)


def test_equal_ids_in_the_files_of_one_site_are_one_person(tmp_path):
    for name in "ab":
        draw_patients(20).write_csv(tmp_path / f"{name}.csv")
    records = build_recipe(tmp_path, NATURAL, file="?.csv", group="patient").at_one_site().task(tmp_path).records
    assert (records.train.count_people(), records.test.count_people()) == (16, 4)


def test_the_people_of_a_site_stay_together_even_if_their_column_is_withheld(tmp_path):
    draw_patients(visits=4).write_csv(tmp_path / "t.csv")
    for settings in ({}, {"group": "patient"}):
        task, _ = load_guarded(tmp_path, table("t.csv", **settings), columns=("age", "sick"), person="patient")
        assert (task.records.train.count_people(), task.records.test.count_people()) == (20, 5)


@pytest.mark.integration
def test_test_files_lose_known_groups_and_keep_the_numbers_of_owners(tmp_path):
    known, new = draw_patients(), draw_patients(seed=1).filter(pl.col("ward") == "west")
    pl.concat([known.filter(pl.col("ward") == "west")[:3], new]).write_csv(tmp_path / "test.csv")
    task = load(tmp_path, known, test_file="test.csv", group="patient", owner="ward")
    assert list_marks(task.records.test) == new["mark"].to_list()
    assert set(task.test.key.tolist()) == set(task.train.key[(known["ward"] == "west").to_numpy().copy()].tolist())
    with pytest.raises(DataError, match="all rows of `test_file`"):
        load(tmp_path, test_file="t.csv", group="patient")


def test_a_site_holds_out_rows_once(tmp_path):
    task = load(tmp_path, draw_patients(), {"program": {"name": "federated", "rounds": 1, "held_out": 0.3}})
    kept, held = split_samples(task, torch.arange(len(task.train)), 0.3, 0, Rand(0))
    assert (len(kept), len(held), len(task.test)) == (70, 0, 30)


@pytest.mark.integration
@pytest.mark.parametrize(("settings", "rows"), [({}, 30), ({"test": 0.2}, 20), ({"test": 0.1}, 10)])
def test_held_out_sets_the_test_share_only_if_the_recipe_states_none(tmp_path, settings, rows):
    draw_patients().write_csv(tmp_path / "t.csv")
    recipe = build_recipe(tmp_path, {"program": {"name": "federated", "rounds": 1, "held_out": 0.3}}, **settings)
    stored = parse(recipe.to_toml(), recipe.name, recipe.folder)
    assert len(recipe.task(tmp_path).test) == rows
    assert len(stored.task(tmp_path).test) == rows


def test_features_are_fitted_on_the_training_rows(tmp_path):
    task = load(tmp_path, draw_patients())
    assert task.settled["features"][0]["center"] == pytest.approx(np.median(list_marks(task.records.train)))


def test_an_old_run_keeps_its_rows_its_scales_and_its_limits(tmp_path):
    frame = draw_patients()
    frame.write_csv(tmp_path / "t.csv")
    task = replace(build_recipe(tmp_path, {"seed": 5}, model="linear"), old_splits=True).task(tmp_path)
    assert list_marks(task.records.test) == frame["mark"].gather(split_indices(100, 0.2)[1].tolist()).to_list()
    assert (task.settled["features"][0]["center"], task.l2) == (pytest.approx(frame["mark"].median()), 5 / 80)
    assert task.read_rows.find_limited_inputs().all()
    assert task.read_rows.decision is None
