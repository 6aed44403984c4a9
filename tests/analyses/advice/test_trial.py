from __future__ import annotations

import pytest

from quorate.analyses.advice.trial import simulate
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import load
from tests.commands import write_recipe


@pytest.mark.slow
@pytest.mark.parametrize("ready", ["gossip", "diloco", "pipeline"])
def test_a_simulation_in_memory_has_the_costs_and_the_model_of_a_run(ready, tmp_path):
    recipe = load(write_recipe(tmp_path, ready=ready))
    result = runs.simulate(recipe, 8, tmp_path / "run")
    curve = simulate(recipe, recipe.training(8, None, divided=True))
    last = curve.points[-1]
    assert curve.complete
    assert (last.costs["time"], last.costs["bytes"]) == (result["clock_seconds"], result["bytes"])
    assert last.costs["energy"] == pytest.approx(result["energy"]["joules"])
    assert last.measures["accuracy"] == result["accuracy"]


@pytest.mark.integration
def test_simulation_ends_when_the_stop_condition_holds(tmp_path):
    recipe = load(write_recipe(tmp_path))
    curve = simulate(recipe, recipe.training(8, None), lambda point: point.step == 10)
    assert [point.step for point in curve.points] == [10]
    assert not curve.complete
