from __future__ import annotations

import pytest

from quorate.analyses.advice.advised_recipe import write_recipe
from quorate.analyses.advice.report import explain_ranking
from quorate.analyses.advice.search import advise
from quorate.core.errors import QuorateError
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import load
from tests.analyses.advice.few import TARGET, few


@pytest.mark.slow
def test_the_advised_recipe_reaches_the_target_at_the_cost_that_was_promised(monkeypatch, tmp_path):
    recipe = load(few(monkeypatch, tmp_path))
    found = advise(recipe, TARGET, "bytes")
    assert found.best.strategy.name == "local_sgd, every 4 steps"
    costs = [outcome.costs["bytes"] for outcome in found.ranking]
    assert costs == sorted(costs)
    refused = next(each for each in found.outcomes if each.status == "refused")
    assert "3 units" in refused.why
    advised = load(write_recipe(found, tmp_path / "advised.toml"))
    result = runs.simulate(advised, advised.workers, tmp_path / "run")
    assert result["accuracy"] >= 0.8
    assert (result["clock_seconds"], result["bytes"]) == (
        found.best.own_costs["time"],
        found.best.own_costs["bytes"],
    )


@pytest.mark.slow
def test_an_interrupted_search_continues_to_the_same_advice(monkeypatch, tmp_path):
    recipe = load(few(monkeypatch, tmp_path))

    def interrupted(share, measures):
        if share >= 0.6:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        advise(recipe, TARGET, progress=interrupted)
    continued = advise(recipe, TARGET)
    whole = advise(recipe, TARGET, fresh=True)
    assert continued.outcomes == whole.outcomes
    assert continued.simulated < whole.simulated
    assert continued.reused > whole.reused == 0
    assert explain_ranking(continued)[-1].startswith(f"Reused {continued.reused} simulation")


@pytest.mark.slow
def test_a_model_too_large_for_the_recipe_is_trained_by_another_strategy(monkeypatch, tmp_path):
    recipe = load(few(monkeypatch, tmp_path, task={"name": "digits_cnn"}, cluster={"memory": 1.65e6}))
    found = advise(recipe, "accuracy=0.2")
    assert found.best.strategy.name == "pipeline of 4 stages"
    assert found.as_it_is.why.endswith("but rank 0 has 1.65 MB")
    with pytest.raises(QuorateError, match="a target is needed: needs at least"):
        advise(recipe)


@pytest.mark.slow
def test_default_target_is_the_accuracy_of_the_original_recipe(monkeypatch, tmp_path):
    recipe = load(few(monkeypatch, tmp_path))
    found = advise(recipe)
    result = runs.simulate(recipe, 4, tmp_path / "run")
    assert not found.given
    assert found.goal.target.level == result["accuracy"]


@pytest.mark.integration
def test_unreachable_target_error_names_the_closest_result(monkeypatch, tmp_path):
    recipe = load(few(monkeypatch, tmp_path, program={"name": "synchronous_sgd", "steps": 3}))
    with pytest.raises(QuorateError, match=r"no strategy reaches accuracy 0.999 in 9 steps; the nearest came to 0\.\d"):
        advise(recipe, "accuracy=0.999")
