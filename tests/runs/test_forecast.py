"""Forecasts against the virtual clock, the trace and the energy of finished simulations."""

from __future__ import annotations

from dataclasses import replace

import pytest

from quorate.core.errors import QuorateError
from quorate.runs import forecast as forecasts
from quorate.runs import run as runs
from quorate.runs import run_folder, step_forecast
from quorate.runs.forecast import forecast
from quorate.runs.pipelines import override_tables
from quorate.runs.recipe.recipe import load
from quorate.runs.result import summary
from quorate.training.gradient import TaskError
from tests.commands import RECIPES, write_recipe
from tests.runs.check_lines import summary as summarize_recipe

pytestmark = pytest.mark.usefixtures("without_reports")
PRICED = {"price": {"kwh": 0.3, "hour": 1.0, "gb": 0.1}, "watts": {"idle": 5.0, "busy": 50.0}}


def forecast_of(recipe):
    return forecast(recipe, recipe.workers, recipe.training(recipe.workers, None, divided=True))


def require_like(recipe, folder, tolerance=0.1):
    """Compare the forecast of a recipe with its run."""
    found, result = forecast_of(recipe), runs.simulate(recipe, recipe.workers, folder / "run")
    assert found.seconds == pytest.approx(result["clock_seconds"], rel=tolerance)
    assert found.bytes == pytest.approx(result["bytes"], rel=tolerance)
    for name, value in result["energy"].items():
        assert found.energy[name] == (pytest.approx(value, rel=tolerance) if isinstance(value, float) else value), name


@pytest.mark.slow
@pytest.mark.parametrize(
    "ready",
    ["first_run", "gossip", "diloco", "parameter_server", "push_sum", "split_learning"],
)
def test_a_ready_recipe_takes_what_was_forecast(ready, tmp_path):
    recipe = load(write_recipe(tmp_path, ready=ready))
    priced = recipe.cluster.model_validate(recipe.cluster.model_dump(exclude_none=True) | PRICED)
    require_like(replace(override_tables(recipe, program={"steps": 50}), cluster=priced), tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ready", "changes"),
    [
        ("local_sgd", {"period": {"name": "every", "tau": 7}}),
        ("local_sgd", {"period": {"name": "post_local", "until": 10, "tau": 4}}),
        ("local_sgd", {"period": {"name": "every", "tau": 45}}),
        ("adaptive_period", {}),
        ("parallel/within_layers", {"task": {"name": "digits", "hidden": 16}}),
        ("compressed/top_k", {"codec": [{"name": "error_feedback", "warm_up": 15}, {"name": "top_k", "ratio": 0.01}]}),
    ],
)
def test_periods_and_warm_ups_are_counted_as_they_occur(ready, changes, tmp_path):
    recipe = override_tables(load(write_recipe(tmp_path, changes, ready)), program={"steps": 47})
    require_like(recipe, tmp_path, 0.01)


@pytest.mark.slow
@pytest.mark.parametrize("ready", ["first_run", "local_sgd", "diloco"])
def test_large_models_are_forecast_from_even_fewer_steps(ready, tmp_path, monkeypatch):
    monkeypatch.setattr(step_forecast, "_QUICK", 0)
    require_like(override_tables(load(write_recipe(tmp_path, ready=ready)), program={"steps": 80}), tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ready", "changes"),
    [
        ("first_run", {"codec": [{"name": "power_sgd"}]}),
        ("gossip", {"codec": [{"name": "top_k"}]}),
        ("parameter_server", {"codec": [{"name": "int8"}]}),
        ("split_learning", {"codec": [{"name": "int8"}]}),
        ("federated/fed_avg", {"codec": [{"name": "int8"}], "program": {"name": "federated", "rounds": 6}}),
    ],
)
def test_encoding_takes_time_in_programs_of_every_kind(ready, changes, tmp_path):
    recipe = load(write_recipe(tmp_path, changes, ready))
    slow = replace(recipe, cluster=recipe.cluster.model_copy(update={"encoding": 100.0}))
    assert forecast_of(slow).seconds > 1.05 * forecast_of(recipe).seconds
    require_like(slow, tmp_path)


def test_too_large_models_are_refused(monkeypatch):
    monkeypatch.setattr(step_forecast, "_MOST", 1e5)
    with pytest.raises(QuorateError, match="4,810 parameters on 8 workers are too many"):
        forecast_of(load(RECIPES / "first_run.toml"))


@pytest.mark.slow
def test_evaluations_and_checkpoints_count_where_programs_communicate_for_them(tmp_path):
    recipe = load(write_recipe(tmp_path, ready="architectures/stale_servers"))
    require_like(override_tables(recipe, program={"steps": 60}), tmp_path)


@pytest.mark.integration
def test_faults_are_forecast_with_their_restarts(tmp_path):
    events = [{"at": 0.1, "kind": "crash", "ranks": [2]}, {"at": 0.3, "kind": "pause", "ranks": [0], "lasts": 2.0}]
    cluster = {"seconds_per_sample": "1 ms", "detection": 0.5, "event": events}
    require_like(load(write_recipe(tmp_path, {"cluster": cluster})), tmp_path, 0.01)


@pytest.mark.slow
def test_the_rounds_of_a_federation_are_extrapolated(tmp_path):
    recipe = override_tables(load(RECIPES / "federated" / "fed_avg.toml"), program={"rounds": 60})
    require_like(replace(recipe, comparison=recipe.comparison.model_copy(update={"clients": 0})), tmp_path)


@pytest.mark.integration
def test_noise_needs_no_ledger(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    recipe = load(RECIPES / "federated" / "fed_avg.toml")
    privacy = recipe.privacy.model_copy(update={"noise_multiplier": 1.0, "clip_norm": 1.0})
    noisy = replace(recipe, privacy=privacy)
    assert forecast_of(noisy).seconds == pytest.approx(forecast_of(recipe).seconds, rel=0.1)
    assert not list(tmp_path.iterdir())


@pytest.mark.integration
def test_forecast_scales_with_the_measured_factor(tmp_path):
    slow, fast = (
        forecast_of(
            load(write_recipe(tmp_path, {"cluster": {"seconds_per_sample": "measured", "measured_factor": by}}))
        )
        for by in (1e4, 1.0)
    )
    assert slow.seconds > 10 * fast.seconds > 0


@pytest.mark.integration
def test_forecast_has_no_side_effects(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    recipe = load(RECIPES / "first_run.toml")
    training = recipe.training(4, None)
    before = training.gradient(training.initial(), training.batch(0, 0, 32))
    assert forecast(recipe, 4, training) == forecast(recipe, 4, training)
    after = training.gradient(training.initial(), training.batch(0, 0, 32))
    assert before[0] == after[0]
    assert before[1].equal(after[1])
    assert not list(tmp_path.iterdir())


@pytest.mark.integration
def test_too_long_a_run_is_forecast_without_its_faults():
    recipe = load(RECIPES / "stragglers.toml")
    found = forecast_of(override_tables(recipe, program={"steps": 100_000}))
    assert found.assumptions == ("without the faults of [cluster]",)
    assert found.seconds == pytest.approx(
        100_000 / 300 * forecast_of(load(RECIPES / "first_run.toml")).seconds, rel=0.5
    )


def test_unavailable_forecast_states_the_reason(monkeypatch):
    recipe = load(RECIPES / "cifar10_resnet.toml")
    monkeypatch.delenv("QUORATE_DATA", raising=False)
    ((label, text),) = summarize_recipe(recipe)
    assert label == "forecast"
    assert text.startswith("not known, as the task can't be loaded: ")

    def fail(*_):
        raise TaskError("it is too late")

    monkeypatch.setattr(forecasts, "forecast", fail)
    assert summarize_recipe(load(RECIPES / "first_run.toml"))[1] == ("forecast", "not known: it is too late")


def test_what_stops_the_run_stops_the_forecast(tmp_path):
    (tmp_path / "own.py").write_text("def make_optimizer(model):\n    return None\n")
    changes = {"program": {"name": "synchronous_sgd", "steps": 5}, "optimizer": {"name": "own.py:make_optimizer"}}
    with pytest.raises(QuorateError, match="must return an optimizer of torch"):
        summarize_recipe(load(write_recipe(tmp_path, changes)))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("uplink", "workers", "told"), [("1 Mbit/s", 3, True), ("100 Gbit/s", 3, False), ("1 Mbit/s", 1, False)]
)
def test_one_machine_alone_may_be_faster(uplink, workers, told, tmp_path):
    program = {"name": "synchronous_sgd", "steps": 5}
    recipe = load(write_recipe(tmp_path, {"workers": workers, "program": program, "cluster": {"uplink": uplink}}))
    line = next((text for label, text in summarize_recipe(recipe) if "one machine alone" in text), None)
    assert (line is not None) == told
    done = runs.simulate(recipe, recipe.workers, tmp_path / "run")
    alone = [each for each in summary(done, run_folder.read(tmp_path / "run")) if "one machine alone" in each]
    assert alone == [line] * told
