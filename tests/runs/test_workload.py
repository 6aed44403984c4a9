from __future__ import annotations

import pytest

from quorate.programs import Plan
from quorate.runs.recipe.recipe import load
from quorate.runs.workload import workload_for_recipe, workload_for_run
from quorate.runs.workloads.columns import Columns
from quorate.runs.workloads.divided import Divided
from quorate.runs.workloads.federated import Federated
from quorate.runs.workloads.replicated import Replicated
from tests.commands import RECIPES


@pytest.mark.parametrize(
    ("ready", "kind"),
    [
        ("first_run", Replicated),
        ("pipeline", Divided),
        ("vertical_split_learning", Columns),
        ("federated/fed_avg", Federated),
    ],
)
def test_a_program_decides_what_is_trained(ready, kind):
    recipe = load(RECIPES / f"{ready}.toml")
    assert type(workload_for_recipe(recipe, recipe.workers)) is kind


def test_plans_of_release_0_2_choose_a_workload():
    flags = {"federated": "federated", "divided": "divided", "by_columns": "columns"}
    assert {flag: Plan(2, **{flag: True}).workload for flag in flags} == flags
    assert Plan(2).workload == "replicated"
    assert type(workload_for_run({"federated": True})) is Federated
    assert type(workload_for_run({})) is Replicated
