"""An unchanged copy of a built-in task in a user's file is treated like the original."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import quorate.tasks
from quorate.core.errors import QuorateError
from quorate.runs import run
from quorate.runs.federation.client import run_client
from quorate.runs.federation.private_counts import count_privacy_charges
from quorate.runs.recipe.recipe import resolve
from quorate.sites.disclosure.violations import find_recipe_violations, find_text_violations
from quorate.sites.home.records import Spent
from quorate.tasks import TaskProperties
from quorate.tasks.common.properties import find_properties
from quorate.tasks.data_gate import list_pretrained_models
from tests.commands import call
from tests.engines import federation_lab
from tests.runs.federation.table_sites import write_table
from tests.sites.site.ward_site import make_rules
from tests.tasks.data_gate.task_files import SETTINGS, write_task_files

TASKS = {
    "table": {"file": "patients.csv", "target": "sick"},
    "images": SETTINGS["images"][0],
    "language_model": SETTINGS["language_model"][0] | {"length": 8, "layers": 1, "width": 8, "heads": 1},
}
STEPS = {"program": {"name": "synchronous_sgd", "steps": 2, "batch": 2}, "optimizer": {"name": "sgd", "lr": 0.1}}
ROUNDS = STEPS | {"program": {"name": "federated", "rounds": 1}}

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def folder_with_data_and_copies(tmp_path, monkeypatch):
    monkeypatch.delenv("QUORATE_DATA", raising=False)
    monkeypatch.chdir(write_task_files(tmp_path))
    write_table(tmp_path, 0)
    shutil.copy("patients.csv", "others.csv")
    for name in TASKS:
        shutil.copy(Path(quorate.tasks.__file__).with_name(f"{name}.py"), f"my_{name}.py")


def make_recipe(name, tables, is_copy=True, **settings):
    task = {"name": f"my_{name}.py:{name}" if is_copy else name, **TASKS[name], **settings}
    return resolve({"workers": 1, "task": task, **tables}, "recipe", Path.cwd())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "tables", "command"),
    [
        ("table", STEPS, "predict {} others.csv"),
        ("table", {"program": {"name": "regression", "ridge": 1.0}}, "predict {} others.csv"),
        ("images", STEPS, "predict {} png/a"),
        ("language_model", STEPS, "generate {} a --temperature 0 --max-tokens 4"),
    ],
)
def test_a_copy_trains_and_predicts_like_the_original(name, tables, command, monkeypatch, capsys):
    original = run.simulate(make_recipe(name, tables, is_copy=False), 1, Path("original"), Path.cwd())
    copy = run.simulate(make_recipe(name, tables), 1, Path("copy"), Path.cwd())
    assert copy["parameters_sha256"] == original["parameters_sha256"]
    Path("patients.csv").write_text("other,columns\n1,2\n")  # a model of a table does not read it again
    assert call(monkeypatch, *command.format("original").split()) == 0
    expected = capsys.readouterr().out
    assert call(monkeypatch, *command.format("copy").split()) == 0
    assert capsys.readouterr().out == expected


@pytest.mark.parametrize(
    ("name", "tables", "settings"),
    [
        ("language_model", STEPS, {"layers": 100, "width": 1_000_000}),
        ("language_model", STEPS, {"layers": 10**9}),
        ("table", {"program": {"name": "regression"}}, {"hidden": 3}),
    ],
)
def test_a_copy_is_refused_like_the_original(name, tables, settings):
    with pytest.raises(QuorateError) as original:
        make_recipe(name, tables, is_copy=False, **settings).training(1, Path.cwd())
    with pytest.raises(QuorateError) as copy:
        make_recipe(name, tables, **settings).training(1, Path.cwd())
    assert copy.value.problem == original.value.problem


@pytest.mark.parametrize(
    ("name", "settings", "violation"),
    [
        ("table", {}, "`columns` does not allow the column `sick`"),
        ("images", {"model": "some/model"}, "`models` does not allow `some/model`"),
        ("language_model", {"model": "some/model"}, "`models` does not allow `some/model`"),
    ],
)
def test_a_sites_rules_apply_to_a_copy(name, settings, violation):
    recipe = make_recipe(name, ROUNDS, **settings)
    assert violation in find_recipe_violations(recipe, make_rules(columns=("age",), models=()), Spent())


def test_sites_agree_on_the_columns_of_a_copy(tmp_path):
    recipe = make_recipe("table", ROUNDS)

    async def main():
        async with federation_lab.lab(tmp_path, recipe, federation_lab.create_identities(tmp_path, 1)) as it:
            await run_client(it.identity(0), recipe, tmp_path / "home", data=tmp_path, give_up=15, log=it.log.append)
            return it.log

    assert "agreed on 3 columns: age, ward, sick" in federation_lab.run(main)


def test_the_noisy_counts_of_a_copy_are_charged():
    privacy = {"example_clip_norm": 1.0, "example_noise_multiplier": 2.0}
    assert count_privacy_charges(make_recipe("table", ROUNDS | {"privacy": privacy}), ["0"])


def test_the_task_of_an_untrusted_recipe_is_not_imported():
    Path("stranger.py").write_text("open('imported', 'w').close()\ndef task(): ...")
    task = {"name": "stranger.py:task", "model": "some/model"}
    assert list(find_text_violations({"task": task}, make_rules(), Path.cwd()))
    assert find_properties(task["name"], None) == TaskProperties()
    assert list_pretrained_models(task) == []
    assert not Path("imported").exists()
