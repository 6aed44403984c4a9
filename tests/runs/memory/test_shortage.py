from __future__ import annotations

import json

import pytest

from quorate.core import limits
from quorate.core.log import Problem
from quorate.runs import run as runs
from quorate.runs.memory import estimates, shortage
from quorate.runs.peak_memory import forecast
from quorate.runs.recipe.recipe import load
from tests.commands import call, write_recipe

pytestmark = pytest.mark.integration


def write_gpt(folder, **sizes):
    (folder / "a.txt").write_text("the quick brown fox " * 50)
    task = {"name": "language_model", "file": "a.txt", "length": 16, **sizes}
    return write_recipe(folder, {"workers": 1, "task": task, "optimizer": {"name": "adam"}})


def test_a_model_that_is_larger_than_the_machine_is_answered_without_its_weights(monkeypatch, capsys, tmp_path):
    monkeypatch.setattr(limits, "machine_memory", lambda: 16 * 10**9)
    recipe, weights = write_gpt(tmp_path, layers=1, width=2**17), 4 * 12 * 2**34
    assert call(monkeypatch, "check", recipe, "--data", tmp_path, "--json") == 1
    printed = capsys.readouterr()
    found = json.loads(printed.out.splitlines()[-1])
    parts = found["memory"]["simulation"]["parts"]
    assert parts["trained parameters"] == pytest.approx(weights, rel=0.01)
    assert parts["optimizer state"] == pytest.approx(2 * weights, rel=0.01)
    assert found["memory"]["omissions"] == []
    assert "this machine allows 16.0 GB" in found["warnings"][0]
    assert "smaller `layers` and `width` in [task]" in found["warnings"][0]
    assert "would take at least" in printed.err


def test_check_warns_of_a_small_machine_in_the_cluster(monkeypatch, capsys, tmp_path):
    recipe = write_recipe(tmp_path, {"cluster": {"node": [{"ranks": [2], "memory": "10 kB"}]}})
    assert call(monkeypatch, "check", recipe, "--json") == 0
    (warning,) = json.loads(capsys.readouterr().out.splitlines()[-1])["warnings"]
    assert "rank 2 of [cluster] has 10.0 kB" in warning


def test_a_run_traces_only_if_memory_may_be_short_and_then_warns(monkeypatch, tmp_path):
    recipe, logged = load(write_recipe(tmp_path)), []
    with monkeypatch.context() as patch:
        patch.setattr(forecast, "forecast_loaded", None)
        assert shortage.warn_of_shortage(recipe, 2, recipe.training(2, None), "simulation") == []
    monkeypatch.setattr(limits, "machine_memory", lambda: 10**8)
    runs.simulate(recipe, 2, tmp_path / "run", log=logged.append)
    (warning,) = [each for each in logged if isinstance(each, Problem)]
    assert warning.startswith("the simulation would take about")


def test_a_gpu_holds_the_tensors_but_neither_python_nor_the_data(monkeypatch, tmp_path):
    recipe = load(write_recipe(tmp_path))
    needed = estimates.Estimate({estimates.PYTHON: 3e8, estimates.DATA: 5e8, estimates.ACTIVATIONS: 3e9})
    found = estimates.MemoryForecast(needed, {"worker": needed})
    monkeypatch.setattr(limits, "machine_memory", lambda: 10**9)
    monkeypatch.setattr(shortage, "measure_gpu", lambda device: 3.1e9)
    assert shortage.find_shortages(recipe, found, "simulation", "cuda") == []
    monkeypatch.setattr(shortage, "measure_gpu", lambda device: 2e9)
    (warning,) = shortage.find_shortages(recipe, found, "simulation", "cuda")
    assert "the GPU has 2.00 GB" in warning
    assert "accumulate = 2 in [training]" in warning
