from __future__ import annotations

from pathlib import Path

import pytest

from quorate.analyses.advice.costs import OBJECTIVES, costs_at, forecast_step_costs, require_objective
from quorate.analyses.advice.trial import simulate
from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.engines.trace import Trace
from quorate.runs.pipelines import override_tables
from quorate.runs.recipe.cluster_file import load_cluster
from quorate.runs.recipe.recipe import load
from tests.commands import write_recipe


def test_costs_grow_with_time_computation_and_bytes():
    cluster, trace = load_cluster(Path("data_centre"), 2), Trace(2)
    before = costs_at(cluster, trace, 1.0)
    assert before.keys() == OBJECTIVES.keys()
    trace.busy(0, "computing", 1.0, 2.0)
    trace.record_send(0, 1, 1000, 1.0, 2.0)
    after = costs_at(cluster, trace, 2.0)
    assert after["bytes"] == 1000
    assert all(after[name] > before[name] for name in OBJECTIVES)


def test_an_objective_needs_a_name_and_prices():
    with pytest.raises(RecipeError, match="did you mean `money`"):
        require_objective("monney", Cluster())
    with pytest.raises(RecipeError, match="no `price`"):
        require_objective("money", Cluster())
    require_objective("money", load_cluster(Path("volunteers"), 8))


@pytest.mark.slow
@pytest.mark.parametrize("ready", ["first_run", "local_sgd", "diloco", "pipeline"])
def test_the_forecast_of_a_step_is_that_of_a_simulation(ready, tmp_path):
    recipe = load(write_recipe(tmp_path, {"record": {"evaluate": 100, "checkpoint": 0}}, ready))
    recipe = override_tables(recipe, program={"steps": 60})
    training = recipe.training(8, None, divided=True)
    forecast, last = forecast_step_costs(recipe, training), simulate(recipe, training).points[-1]
    for name in ("time", "bytes", "energy"):
        assert forecast[name] == pytest.approx(last.costs[name] / 60, rel=0.1)
    assert forecast["money"] is None
