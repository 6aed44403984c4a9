from __future__ import annotations

from math import inf

import pytest

from quorate.analyses.advice.goal import Goal
from quorate.analyses.advice.simulations import Reached, Simulations, Stopped, Trainings, prepare_candidate
from quorate.analyses.advice.store import CurveStore
from quorate.analyses.advice.strategies import list_strategies
from quorate.runs.recipe.recipe import load
from quorate.runs.report.target import Target
from tests.commands import write_recipe


@pytest.fixture
def tried(tmp_path):
    recipe = load(write_recipe(tmp_path, {"workers": 4}))
    found = next(each for each in list_strategies(recipe) if each.name == "gossip, ring")
    return prepare_candidate(found, Trainings(None), 20)


@pytest.mark.integration
def test_simulation_stops_at_the_target_and_is_cached(tried, tmp_path):
    goal = Goal(Target("accuracy", 0.8), 60)
    simulations = Simulations(CurveStore(tmp_path), goal, "time")
    found = simulations.run(tried)
    assert isinstance(found, Reached)
    assert found.steps < 60
    assert found.measures["accuracy"] >= 0.8
    again = Simulations(CurveStore(tmp_path), goal, "time")
    assert again.run(tried) == found
    assert again.steps == 0  # all curves were stored


@pytest.mark.integration
def test_a_simulation_stops_at_its_limit_and_continues_with_a_higher_one(tried, tmp_path):
    simulations = Simulations(CurveStore(tmp_path), Goal(Target("accuracy", 0.8), 60), "bytes")
    stopped = simulations.run(tried, 100e3)
    assert isinstance(stopped, Stopped)
    assert not stopped.complete
    assert 100e3 < stopped.last.costs["bytes"] < 300e3
    assert isinstance(simulations.run(tried, inf), Reached)


@pytest.mark.integration
def test_without_a_target_all_steps_are_done(tried, tmp_path):
    found = Simulations(CurveStore(tmp_path), Goal(None, 7), "time").run(tried)
    assert isinstance(found, Reached)
    assert found.steps == 7
