from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import pytest

from quorate.analyses.advice.strategies import AS_IT_IS, list_strategies, require_replaceable, single_machine_strategy
from quorate.core.errors import RecipeError
from quorate.runs.recipe.recipe import load
from quorate.runs.run import load_recipe


@pytest.mark.integration
def test_strategies_train_the_same_task_with_the_same_batch():
    recipe = load_recipe(Path("first_run"), None, None, Path("volunteers"))
    found = list_strategies(recipe)
    assert found[0].name == AS_IT_IS
    assert len({each.name for each in found}) == len(found) > 40
    for each in found[1:]:
        assert each.recipe is not None, each.refused
        assert each.recipe.tables["task"] == recipe.tables["task"]
        program, mesh = each.recipe.tables["program"], each.recipe.tables.get("mesh", {})
        copies = mesh.get("data", each.recipe.workers) if program["name"] == "pipeline" else each.recipe.workers
        assert copies * program["batch"] == 32 * each.recipe.workers
    assert any("load_balanced" in each.name for each in found)


@pytest.mark.integration
def test_refused_strategies_keep_the_reason_for_the_refusal():
    found = list_strategies(load_recipe(Path("first_run"), None, 5))
    refused = {each.name: each.refused for each in found if each.recipe is None}
    assert "bipartite" in refused["ad_psgd, ring"]


@pytest.mark.slow
def test_machines_are_left_out_only_if_their_data_may_move():
    recipe = load_recipe(Path("first_run"), None, None, Path("one_slow"))
    assert {each.left_out for each in list_strategies(recipe)} == {(), (7,)}
    assert {each.left_out for each in list_strategies(recipe, leave_out=False)} == {()}
    tied = replace(recipe, tables={**recipe.tables, "partition": {"name": "natural"}})
    assert {each.left_out for each in list_strategies(tied)} == {()}
    assert single_machine_strategy(tied) is None
    assert single_machine_strategy(recipe).recipe.workers == 1


@pytest.mark.parametrize("ready", ["federated/fed_avg", "split_learning", "robust/draco"])
def test_programs_that_do_more_than_train_are_refused(ready):
    with pytest.raises(RecipeError, match="can't be replaced"):
        require_replaceable(load(Path(ready)))
