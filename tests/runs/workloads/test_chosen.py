from __future__ import annotations

import json
import math

import pytest

from quorate.analyses.advice.costs import forecast_step_costs
from quorate.analyses.advice.strategies import list_strategies
from quorate.programs.scaling import constants
from quorate.runs.forecast import forecast
from quorate.runs.recipe.recipe import parse
from quorate.runs.run import resume, simulate
from quorate.runs.workloads.chosen import Chosen
from tests.runs.check_lines import summary

RECIPE = """
workers = 2
[program]
name = "auto"
steps = {steps}
batch = 64
[optimizer]
name = "adam"
lr = 0.005
[record]
checkpoint = 20
[cluster]
seconds_per_sample = "1 ms"
uplink = "{rate}"
downlink = "{rate}"
latency = "5 ms"
[[cluster.node]]
ranks = [1]
seconds_per_sample = "{slow}"
"""


def recipe(tmp_path, rate="10 Mbit/s", slow="2 ms", steps=60):
    return parse(RECIPE.format(rate=rate, slow=slow, steps=steps), "auto", tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(("rate", "slow"), [("1 Gbit/s", "1 ms"), ("10 Mbit/s", "2 ms"), ("2 kbit/s", "4 ms")])
def test_auto_is_near_the_cheapest_strategy_of_advise(tmp_path, rate, slow):
    found = recipe(tmp_path, rate, slow)
    training = found.training(2, None)
    listed = [each for each in list_strategies(found, False) if each.name.startswith(("synchronous_sgd", "local_sgd"))]
    costs = [forecast_step_costs(each.recipe, training)["time"] * each.steps for each in listed if each.recipe]
    chosen = forecast_step_costs(found, training)["time"]
    assert chosen < 1.15 * min([*costs, 128e-3])  # or the first machine alone


@pytest.mark.slow
@pytest.mark.parametrize("rate", ["10 Mbit/s", "1 Mbit/s"])
def test_check_says_what_would_be_chosen_and_a_run_says_what_was(rate, tmp_path, capsys):
    found = recipe(tmp_path, rate, steps=200)
    (told,) = [text for label, text in summary(found) if label == "choice"]
    result = simulate(found, 2, tmp_path / "run")
    (entry,) = json.loads((tmp_path / "run/run.json").read_text())["choice"]
    assert entry["way"] == told
    if rate == "1 Mbit/s":
        assert entry["speedup"] is None  # the progress of local steps is only guessed
    else:
        assert entry["speedup"] == pytest.approx(200 * 128e-3 / result["clock_seconds"], rel=0.15)
    assert f"step 1: {told}" in capsys.readouterr().err
    expected = forecast(found, 2, found.training(2, None)).seconds
    assert expected == pytest.approx(result["clock_seconds"], rel=0.15)  # which measures first


@pytest.mark.integration
def test_check_says_that_its_forecast_omits_the_checkpoints_of_waiting_machines(tmp_path):
    lines = [text for _, text in summary(recipe(tmp_path, "2 kbit/s", "4 ms"))]
    assert any("receive the model every 20 steps" in each and "forecast omits" in each for each in lines)


@pytest.mark.integration
def test_resumed_run_keeps_its_strategy(tmp_path):
    found, where = recipe(tmp_path), tmp_path / "run"
    whole = simulate(found, 2, tmp_path / "whole")

    def stop(step, measures):
        if step == 45:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        simulate(found, 2, where, progress=stop)
    assert resume(where)["parameters_sha256"] == whole["parameters_sha256"]
    assert len(json.loads((where / "run.json").read_text())["choice"]) == 1


def recipe_with_clock(tmp_path, length="steps = 60"):
    text = RECIPE.format(rate="10 Mbit/s", slow="1 ms", steps=0).replace("steps = 0", f"{length}\nsplit_work = true")
    text = text.replace("batch = 64", "batch = 4").replace('"1 ms"', '"100 ms"').replace("0.005", "0.001")
    return parse(text, "auto", tmp_path)


@pytest.mark.slow
def test_a_run_with_a_clock_streams_as_check_says_resumes_and_tells_its_gain(tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "FITTED", constants.Constants(caution=1))  # or so short a run would skip no step
    found = recipe_with_clock(tmp_path)
    where = tmp_path / "run"
    (told,) = [text for label, text in summary(found) if label == "choice"]
    assert told.startswith("streaming_sgd")

    def stop(step, measures):
        if step == 25:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        simulate(found, 2, where, progress=stop)
    result = resume(where)
    facts = json.loads((where / "run.json").read_text())
    assert facts["choice"][1]["way"] == told
    assert 30 < result["steps"] < 60
    line = f"{result['steps']} steps did the work of 60 steps of one machine"
    assert line in Chosen().outcome(where, facts)


def test_the_epochs_of_a_clock_are_those_of_one_machine(tmp_path):
    found = recipe_with_clock(tmp_path, "epochs = 2")
    training = found.training(2, None)
    assert found.with_steps(training).steps == math.ceil(2 * len(training.task.train) / 4)
