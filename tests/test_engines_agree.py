from __future__ import annotations

import json

import pytest
from safetensors.torch import load_file

from quorate.runs import run as runs
from quorate.runs.recipe.recipe import load
from tests.commands import READY, call, metrics, result, write_recipe

pytestmark = pytest.mark.processes


@pytest.mark.slow
@pytest.mark.usefixtures("forked_workers")
@pytest.mark.parametrize(
    ("ready", "size", "changes"),
    [
        ("first_run", 4, {}),
        ("local_sgd", 2, {}),
        ("gossip", 2, {}),
        ("parameter_server", 2, {}),
        ("diloco", 2, {}),
        ("adaptive_period", 2, {}),
        ("large_batch", 3, {}),
        ("split_learning", 3, {}),
        ("first_run", 3, {"program": {"name": "sharded_sgd", "steps": 30, "shards": "parameters"}}),
        ("pipeline", 4, {"mesh": {"data": 2}}),
        ("two_sites", 5, {"sites": {"ranks": [[0, 1, 2], [3, 4]]}, "record": {"evaluate": 3}}),
        ("first_run", 2, {"unfreeze": {"0": 10}}),
        ("local_sgd", 3, {"unfreeze": {"0": 10}}),
    ],
)
def test_simulated_and_real_workers_end_with_the_same_bits(ready, size, changes, tmp_path):
    recipe = load(write_recipe(tmp_path, changes, ready))
    simulated = runs.simulate(recipe, size, tmp_path / "simulated")
    real = runs.processes(recipe, size, tmp_path / "real")
    assert real["parameters_sha256"] == simulated["parameters_sha256"]
    assert real["bytes"] == simulated["bytes"]
    assert [real[name] for name in ("accuracy", "loss", "steps")] == [
        simulated[name] for name in ("accuracy", "loss", "steps")
    ]
    links = [json.loads((tmp_path / run / "trace.json").read_text())["links"] for run in ("simulated", "real")]
    assert links[0] == links[1]
    for one, other in zip(metrics(tmp_path / "simulated"), metrics(tmp_path / "real"), strict=True):
        if ready != "two_sites":  # which don't wait for each other in each step
            assert one["bytes"] == other["bytes"]
            assert one["train_loss"] == pytest.approx(other["train_loss"], rel=1e-12)
        assert one.get("accuracy") == other.get("accuracy")


@pytest.mark.usefixtures("reports")
def test_the_command_line_gives_the_same_bits_on_either_engine(monkeypatch, capfd, tmp_path):
    recipe = write_recipe(tmp_path)
    outcomes = {}
    for flag in ("--simulate", "--workers"):
        assert call(monkeypatch, "run", recipe, flag, 2, "--out", tmp_path / flag, "--json") == 0
        out, err = capfd.readouterr()
        assert err == ""
        outcomes[flag] = result(out)
        assert (tmp_path / flag / "report.html").is_file()
    assert outcomes["--workers"]["parameters_sha256"] == outcomes["--simulate"]["parameters_sha256"]
    assert outcomes["--workers"]["bytes"] == outcomes["--simulate"]["bytes"]
    one, other = (load_file(tmp_path / flag / "parameters.safetensors") for flag in outcomes)
    assert all((one[name] == other[name]).all() for name in one)


@pytest.mark.slow
@pytest.mark.parametrize("ready", READY)
def test_the_interval_of_checkpoints_changes_no_bit(ready, tmp_path):
    recipe = load(write_recipe(tmp_path, ready=ready))
    quiet = load(write_recipe(tmp_path, {"record": {"metrics": 20, "evaluate": 0, "checkpoint": 0}}, ready))
    one, other = (runs.simulate(each, 3, tmp_path / f"{i}") for i, each in enumerate((recipe, quiet)))
    assert one["parameters_sha256"] == other["parameters_sha256"]


@pytest.mark.slow
@pytest.mark.usefixtures("forked_workers")
def test_parameters_that_two_stages_share_have_the_same_bits_on_real_workers(tmp_path):
    (tmp_path / "own.py").write_text("from tests.programs.pipelines import transformer as task\n")
    changes = {"task": {"name": "own.py:task"}, "mesh": {}, "schedule": {"name": "interleaved"}}
    changes |= {"workers": 2, "program": {"name": "pipeline", "steps": 4, "batch": 8, "micro_batches": 4}}
    recipe = load(write_recipe(tmp_path, changes, "pipeline"))
    found = [run(recipe, 2, tmp_path / run.__name__) for run in (runs.simulate, runs.processes)]
    assert found[0]["parameters_sha256"] == found[1]["parameters_sha256"]
