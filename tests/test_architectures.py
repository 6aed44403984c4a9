"""The eight ready recipes that differ in who meets whom, and when: all run on one described cluster, side by side."""

from __future__ import annotations

import json
import tomllib

import pytest
import tomli_w

from quorate.runs import run as runs
from tests.commands import RECIPES, call

READY = sorted((RECIPES / "architectures").glob("*.toml"))
CLUSTER = RECIPES.parent / "clusters" / "mixed.toml"


def short(path, folder, steps):
    whole = tomllib.loads(path.read_text())
    whole["program"]["steps"] = steps
    (folder / path.name).write_text(tomli_w.dumps(whole))
    return folder / path.name


def test_eight_recipes_differ_only_in_their_program():
    assert len(READY) == 8
    tables = [tomllib.loads(path.read_text()) for path in READY]
    for table in tables:
        for key in ("program", "topology", "period"):
            table.pop(key, None)
    assert all(table == tables[0] for table in tables)


@pytest.mark.slow
@pytest.mark.parametrize("path", READY, ids=lambda path: path.stem)
def test_each_learns_on_the_described_cluster(path, tmp_path):
    recipe = runs.load_recipe(short(path, tmp_path, 120), None, None, CLUSTER)
    assert recipe.cluster.machine_value(5, "seconds_per_sample") == 4 * recipe.cluster.machine_value(
        0, "seconds_per_sample"
    )
    assert recipe.cluster.transport == "gloo"
    done = runs.simulate(recipe, recipe.workers, tmp_path / "run")
    assert done["accuracy"] > 0.8
    assert done["bytes"] > 0


@pytest.mark.slow
def test_recipes_are_compared_by_time_and_traffic_to_a_target(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    recipes = [short(path, tmp_path, 25) for path in READY]
    words = ("compare", *recipes, "--cluster", CLUSTER, "--target", "accuracy=0.3", "--json")
    assert call(monkeypatch, *words) == 0
    out = capsys.readouterr().out
    assert "until accuracy 0.3, and the bytes sent until then" in out
    assert len(json.loads(out.splitlines()[-1])) == 8
    page = (tmp_path / "comparison.html").read_text()
    assert "Time and traffic until accuracy 0.3" in page
    assert all(path.stem in page for path in READY)
