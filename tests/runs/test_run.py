from __future__ import annotations

import signal

import pytest
import torch

from quorate.core import checkpoint
from quorate.core.errors import RunError
from quorate.runs import run as runs
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import load
from quorate.runs.result import summary
from tests.commands import (
    READY,
    call,
    has_checkpoint,
    kill,
    metrics,
    started,
    stop_at,
    until,
    workers,
    write_recipe,
    write_task,
)

pytestmark = pytest.mark.usefixtures("without_reports")
SAME = ("accuracy", "loss", "steps", "clock_seconds", "bytes", "parameters_sha256")
TOP_K = {"codec": [{"name": "error_feedback"}, {"name": "top_k", "ratio": 0.01}]}
ADAM = {"optimizer": {"name": "adam", "lr": 0.01, "amsgrad": True}}
UNFREEZE = {"unfreeze": {"0": 10}}


def same(resumed, whole) -> None:
    """Check that a resumed simulation is like one that was never interrupted, in all but real seconds."""
    for name in SAME:
        assert resumed[name] == whole[name]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ready", "changes", "step"),
    [
        *((ready, {}, 14) for ready in READY),
        *((ready, ADAM, 14) for ready in READY),
        ("gossip", TOP_K | {"cluster": {"encoding": 100, "overhead": "1 ms"}}, 14),
        ("first_run", {}, 2),
        ("first_run", {}, 12),
        ("first_run", {}, 20),
        ("first_run", UNFREEZE, 6),
        ("diloco", UNFREEZE, 14),
        ("diloco", {"optimizer": {"name": "muon", "lr": 0.01}}, 14),
    ],
)
def test_a_resumed_simulation_is_like_an_uninterrupted_one(ready, changes, step, tmp_path):
    recipe = load(write_recipe(tmp_path, changes, ready))
    whole = runs.simulate(recipe, 3, tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        runs.simulate(recipe, 3, tmp_path / "stopped", progress=stop_at(step))
    assert run_folder.read(tmp_path / "stopped")["status"] == "stopped"
    same(runs.resume(tmp_path / "stopped"), whole)
    assert metrics(tmp_path / "stopped") == metrics(tmp_path / "whole")
    assert run_folder.read(tmp_path / "stopped")["status"] == "finished"


@pytest.mark.integration
def test_a_run_may_be_interrupted_again_and_again(tmp_path):
    recipe = load(write_recipe(tmp_path, {"record": {"metrics": 3, "evaluate": 7, "checkpoint": 2}}))
    whole = runs.simulate(recipe, 2, tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        runs.simulate(recipe, 2, tmp_path / "stopped", progress=stop_at(5))
    for step in (7, 8, 13, 20):
        with pytest.raises(KeyboardInterrupt):
            runs.resume(tmp_path / "stopped", progress=stop_at(step))
    same(runs.resume(tmp_path / "stopped"), whole)
    assert metrics(tmp_path / "stopped") == metrics(tmp_path / "whole")


@pytest.mark.integration
def test_without_checkpoints_a_run_restarts(tmp_path):
    recipe = load(write_recipe(tmp_path, {"record": {"metrics": 3, "checkpoint": 0}}))
    whole = runs.simulate(recipe, 2, tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        runs.simulate(recipe, 2, tmp_path / "stopped", progress=stop_at(15))
    assert not (tmp_path / "stopped" / "checkpoints").exists()
    same(runs.resume(tmp_path / "stopped"), whole)
    assert metrics(tmp_path / "stopped") == metrics(tmp_path / "whole")


@pytest.mark.integration
def test_a_vectorised_run_says_why_gradients_were_taken_one_by_one(tmp_path):
    text = "from torch import nn\nfrom dataclasses import replace\nfrom quorate.tasks.digits import digits\n"
    text += (
        "def task():\n    return replace(digits(), model=lambda: nn.Sequential(nn.Dropout(0.1), nn.Linear(64, 10)))\n"
    )
    (tmp_path / "own.py").write_text(text)
    changes = {"task": {"name": "own.py:task"}, "simulator": {"batching": "vectorised"}}
    runs.simulate(load(write_recipe(tmp_path, changes)), 2, tmp_path / "run")
    facts = run_folder.read(tmp_path / "run")
    assert facts["batching"] == "vectorised"
    assert facts["one_by_one_because"]


@pytest.mark.integration
def test_seeds_give_different_runs(tmp_path):
    path = write_recipe(tmp_path)
    one, other = (runs.simulate(runs.load_recipe(path, seed, 2), 2, tmp_path / str(seed)) for seed in (7, 8))
    assert one["parameters_sha256"] != other["parameters_sha256"]
    assert run_folder.read(tmp_path / "8")["seed"] == 8
    assert load(tmp_path / "8" / "recipe.toml").seed == 8


@pytest.mark.processes
def test_a_killed_simulation_is_resumed(tmp_path):
    recipe, run = write_task(tmp_path, 40), tmp_path / "run"
    with started("run", recipe, "--simulate", 3, "--out", run, SECONDS_PER_LOSS=0.02) as process:
        until(has_checkpoint(run))
        kill(process.pid)
        process.communicate(timeout=200)
    assert run_folder.read(run)["status"] == "running"
    assert max(checkpoint.steps(run / "checkpoints", 1)) < 40
    same(runs.resume(run), runs.simulate(load(recipe), 3, tmp_path / "whole"))
    assert metrics(run) == metrics(tmp_path / "whole")


@pytest.mark.slow
@pytest.mark.processes
def test_real_workers_die_with_a_killed_launcher_and_the_run_is_resumed(tmp_path):
    recipe, run = write_task(tmp_path, 100), tmp_path / "run"
    with started("run", recipe, "--workers", 2, "--out", run, SECONDS_PER_LOSS=0.05, TMPDIR=tmp_path) as process:
        until(lambda: len(workers(run)) == 2)
        until(has_checkpoint(run))
        with pytest.raises(RunError) as error:
            runs.resume(run)
        assert str(error.value) == f"`{run}` is in use by a running process"
        kill(process.pid)
        until(lambda: not workers(run))
        process.communicate(timeout=200)
    whole = runs.simulate(load(recipe), 2, tmp_path / "whole")
    resumed = runs.resume(run)
    for name in ("steps", "bytes", "parameters_sha256"):
        assert resumed[name] == whole[name]
    assert [line["step"] for line in metrics(run)] == [line["step"] for line in metrics(tmp_path / "whole")]
    assert [line["bytes"] for line in metrics(run)] == [line["bytes"] for line in metrics(tmp_path / "whole")]


@pytest.mark.processes
def test_workers_whose_launcher_died_before_they_were_ready_write_nothing(tmp_path):
    recipe, run = write_task(tmp_path, 20), tmp_path / "run"
    with started("run", recipe, "--workers", 2, "--out", run, TMPDIR=tmp_path) as process:
        until(lambda: len(workers(run)) == 2)
        kill(process.pid)
        until(lambda: not workers(run))
        process.communicate(timeout=200)
    assert not (run / "metrics.jsonl").exists()
    assert not (run / "checkpoints").exists()


@pytest.mark.usefixtures("forked_workers")
@pytest.mark.processes
def test_a_damaged_checkpoint_of_one_worker_is_named_without_a_traceback(monkeypatch, capfd, tmp_path):
    run = run_folder.create(tmp_path / "run", load(write_task(tmp_path, 8)), "processes", 2, None, {})
    for writer in range(2):
        checkpoint.write(run / "checkpoints", 4, writer, 2, {}, {writer: {"a": torch.zeros(9)}}, {})
    path = checkpoint.checkpoint_path(run / "checkpoints", 4, 1, 2)
    path.write_bytes(path.read_bytes()[:-20])
    assert call(monkeypatch, "resume", run) == 1
    out, err = capfd.readouterr()
    assert out == ""
    assert err.startswith(f"error: checkpoint {path} is cut short or damaged (SafetensorError: ")
    assert "Traceback" not in err
    assert run_folder.read(run)["status"] == "failed"


@pytest.mark.slow
@pytest.mark.parametrize(("ready", "changes"), [("first_run", {}), ("local_sgd", {}), ("first_run", TOP_K)])
def test_a_stopped_run_continues_with_another_number_of_workers(tmp_path, ready, changes):
    recipe = load(write_recipe(tmp_path, changes, ready))
    whole = runs.simulate(recipe, 4, tmp_path / "whole")
    for size in (2, 6):
        folder = tmp_path / f"{size}"
        with pytest.raises(KeyboardInterrupt):
            runs.simulate(recipe, 4, folder, progress=stop_at(14))
        told = []
        resumed = runs.resume(folder, size=size, log=told.append)
        assert resumed["steps"] == whole["steps"]
        assert resumed["loss"] < 3
        assert resumed["parameters_sha256"] != whole["parameters_sha256"]
        assert run_folder.read(folder)["workers"] == size
        assert bool(told) == (size == 2 and changes is TOP_K)


MEASURES = """
import torch
from torch import nn
from quorate import Data, Task

def sensitivity(output, y):
    return 1 / int((y == 1).sum())  # nobody in the test data is ill

def recall(output, y):
    return float((output.argmax(1)[y == 0] == 0).double().mean())

def task():
    x = torch.randn(100, 3, generator=torch.Generator().manual_seed(0))
    y = (x[:, 0] > 0).long()
    metrics = {"sensitivity": sensitivity, "recall": recall}
    return Task(lambda: nn.Linear(3, 2), nn.functional.cross_entropy, Data(x, y), Data(x[y == 0], y[y == 0]), metrics)
"""


@pytest.mark.integration
def test_failing_metric_does_not_fail_the_run(tmp_path):
    (tmp_path / "task.py").write_text(MEASURES)
    recipe = load(write_recipe(tmp_path, {"task": {"name": "task.py:task"}}))
    result = runs.simulate(recipe, 2, tmp_path / "run")
    assert (tmp_path / "run" / "parameters.safetensors").is_file()
    assert result["metrics"].keys() == {"recall"}
    facts = run_folder.read(tmp_path / "run")
    assert facts["status"] == "finished"
    assert facts["not_measured"]["sensitivity"].startswith("ZeroDivisionError: division by zero")
    assert any("not measured: sensitivity" in line for line in summary(result, facts))


@pytest.mark.integration
def test_other_training_data_are_noticed_when_a_run_continues(tmp_path):
    (tmp_path / "task.py").write_text(MEASURES)
    recipe = load(write_recipe(tmp_path, {"task": {"name": "task.py:task"}}))
    for name, text in (("same", MEASURES), ("other", MEASURES.replace("manual_seed(0)", "manual_seed(1)"))):
        with pytest.raises(KeyboardInterrupt):
            runs.simulate(recipe, 2, tmp_path / name, progress=stop_at(14))
        assert run_folder.read(tmp_path / name)["status"] == "stopped"
        (tmp_path / name / "task.py").write_text(text)
        run_folder.update(tmp_path / name, {"recipe_folder": str(tmp_path / name)})
        told = []
        runs.resume(tmp_path / name, log=told.append)
        assert ["have changed" in line for line in told] == [True] * (name == "other")


@pytest.mark.processes
@pytest.mark.parametrize("sent", [signal.SIGTERM, signal.SIGHUP])  # of a batch system, and of a closed terminal
def test_signals_stop_a_run_that_can_continue(sent, tmp_path):
    recipe, run = write_task(tmp_path, 100_000), tmp_path / "run"
    with started("run", recipe, "--simulate", 2, "--out", run) as process:
        until(has_checkpoint(run))
        process.send_signal(sent)
        assert process.wait(60) == 130
    assert run_folder.read(run)["status"] == "stopped"


def test_epochs_of_an_elastic_run_are_passes_of_all_its_first_workers(tmp_path, monkeypatch):
    engine = pytest.importorskip("quorate.runs.engines.elastic")
    monkeypatch.setattr(engine, "coordinate", lambda where, *others: {"folder": where})
    program = {"name": "synchronous_sgd", "epochs": 1, "batch": 32}
    where = runs.elastic(load(write_recipe(tmp_path, {"program": program})), 4, tmp_path / "run")["folder"]
    assert load(where / "recipe.toml").steps == -(-1438 // (4 * 32))
