"""Forecasts against the virtual clock of simulated runs."""

from __future__ import annotations

import pytest

from quorate.runs import run as runs
from quorate.runs.pipelines.forecast import forecast, forecast_energy, forecast_evaluation
from quorate.training.splitting.pass_times import PassTime, UnitTimes
from tests.runs.pipelines.recipes import UNEQUAL, recipe, simulated_step

pytestmark = pytest.mark.usefixtures("without_reports")
SLOW = {"seconds_per_sample": "1 ms", "uplink": "1 Mbit/s", "latency": "1 ms"}


def forecast_of(chosen, **more):
    return forecast(chosen, chosen.workers, chosen.training(chosen.workers, None, divided=True), **more)


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"cluster": UNEQUAL, "cut": {"name": "equal"}},
        {"cluster": UNEQUAL, "mesh": {"order": [0, 2, 1]}},
        {"cluster": SLOW, "activation_codec": [{"name": "int8"}]},
        {"cluster": SLOW | {"transport": "gloo"}, "schedule": {"name": "gpipe"}},
        {"cluster": SLOW, "task": {"name": "layers.py:tied"}},
        {"schedule": {"name": "zbv"}, "optimizer": {"name": "sgd", "lr": 0.01, "clip_norm": 1.0}},
        {"workers": 4, "mesh": {"data": 2}},
    ],
)
def test_a_simulated_step_takes_the_forecast_time(changes, tmp_path):
    chosen = recipe(tmp_path, **changes)
    assert forecast_of(chosen).seconds == pytest.approx(simulated_step(chosen), rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes", [{"cluster": UNEQUAL}, {"cluster": SLOW}, {"workers": 4, "mesh": {"data": 2}, "cluster": SLOW}]
)
def test_a_simulated_run_takes_the_forecast_energy(changes, tmp_path):
    watts = {"idle": 2.0, "busy": 30.0}
    changes["cluster"] = changes["cluster"] | {"watts": watts, "joules_per_gb": 1e5, "price": {"kwh": 0.3, "hour": 1.0}}
    chosen = recipe(tmp_path, program={"steps": 30}, **changes)
    expected = forecast_energy(chosen, chosen.workers, forecast_of(chosen), 30)
    found = runs.simulate(chosen, chosen.workers, tmp_path / "run")["energy"]
    assert found.pop("source") == expected.pop("source") == "modelled"
    assert found.pop("currency") is expected.pop("currency") is None
    assert found == pytest.approx(expected, rel=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("changes", [{}, {"cluster": SLOW, "activation_codec": [{"name": "int8"}]}])
def test_evaluations_take_the_forecast_time_and_bytes(changes, tmp_path):
    often, once = (recipe(tmp_path, record={"evaluate": interval}, **changes) for interval in (1, 0))
    training = once.training(once.workers, None, divided=True)
    seconds, sent = forecast_evaluation(once, once.workers, training, forecast_of(once))
    many, one = (runs.simulate(each, each.workers, tmp_path / str(each.record.evaluate)) for each in (often, once))
    assert (many["clock_seconds"] - one["clock_seconds"]) / 5 == pytest.approx(seconds, rel=0.2)
    assert (many["bytes"] - one["bytes"]) / 5 == pytest.approx(sent, rel=0.1)


@pytest.mark.slow
def test_a_balanced_cut_is_twice_as_fast_on_machines_of_unequal_speed(tmp_path):
    changes = {"cluster": UNEQUAL, "task": {"name": "layers.py:equal_layers", "layers": 48}}
    equal, balanced = (
        recipe(tmp_path, cut={"name": name}, program={"micro_batches": 32}, **changes) for name in ("equal", "balanced")
    )
    assert simulated_step(equal) > 2 * simulated_step(balanced)


@pytest.mark.integration
def test_without_messages_equal_stages_take_the_time_of_the_formula(tmp_path):
    free = {"seconds_per_sample": 1e-3, "uplink": float("inf"), "downlink": float("inf"), "latency": 0.0}
    found = forecast_of(recipe(tmp_path, cluster=free))
    assert found.seconds == pytest.approx((8 + 3 - 1) * 4 * 1e-3 / 3)
    assert found.idle == pytest.approx(2 / 10)


@pytest.mark.integration
def test_measured_times_are_scaled_to_the_machines(tmp_path):
    chosen = recipe(tmp_path, cluster=UNEQUAL, cut={"name": "equal"})
    times = {str(unit): UnitTimes(PassTime(0.1, 0.01), PassTime(0.2, 0.02)) for unit in range(12)}
    assert forecast_of(chosen, times=times).busy == pytest.approx([8 * 4 * (0.3 + 4 * 0.03) / by for by in (1, 2, 4)])
