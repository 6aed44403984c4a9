from __future__ import annotations

import tomllib
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.cluster import Cluster
from quorate.runs.recipe.recipe import load, resolve
from quorate.runs.recipe.recipe_tables import cluster_table, format_recipe, minimal_tables, with_program
from tests.commands import READY


@pytest.mark.integration
@pytest.mark.parametrize("ready", [*READY, "pipeline", "compressed/top_k", "robust"])
def test_the_tables_without_defaults_give_the_same_recipe(ready):
    recipe = load(Path(ready))
    text = format_recipe(minimal_tables(recipe), "a comment\nof two lines")
    assert text.startswith("# a comment\n# of two lines\n")
    assert resolve(tomllib.loads(text), recipe.name, recipe.folder).to_toml() == recipe.to_toml()


@settings(max_examples=30)
@given(st.floats(1e-7, 10), st.floats(1e3, 1e11), st.sampled_from([0.0, 5e-5, 1e-3]))
def test_quantities_with_units_are_read_as_the_same_numbers(seconds, rate, latency):
    node = {"ranks": (1,), "uplink": rate, "latency": latency}
    cluster = Cluster(seconds_per_sample=seconds, downlink=rate, latency=latency, node=(node,))
    assert Cluster.model_validate(cluster_table(cluster)) == cluster


def test_another_program_keeps_task_optimizer_and_machines():
    tables = minimal_tables(load(Path("diloco")))
    other = with_program(tables, {"name": "gossip", "steps": 5}, topology={"name": "ring"}, codec=[])
    assert other.keys() == (tables.keys() - {"period", "outer_optimizer"}) | {"topology"}
    assert all(other[key] == tables[key] for key in ("task", "optimizer", "cluster"))
