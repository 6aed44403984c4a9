from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack

import pytest

from quorate.core import checkpoint
from quorate.runs import run as runs
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import load
from tests.commands import started, stop_at, write_recipe, write_signalling, write_task

pytestmark = pytest.mark.usefixtures("without_reports")

SELDOM = {"checkpoint": 1000, "evaluate": 0}


def signal_at(step, then=lambda: None):
    def progress(done, _):
        if done == step:
            signal.raise_signal(signal.SIGINT)
            then()

    return progress


def tiny(folder, ready="first_run", program=(), **tables):
    write_task(folder, 12)
    changes = {"workers": 2, "task": {"name": "blobs.py:blobs"}, "record": SELDOM, **tables}
    return load(write_recipe(folder, changes | {"program": dict(program)}, ready))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ready", "program", "expected"),
    [
        ("first_run", {"name": "synchronous_sgd", "steps": 12}, 6),
        ("local_sgd", {"name": "local_sgd", "steps": 12, "overlap": 2}, 6),
        ("first_run", {"name": "ad_psgd", "steps": 12, "barrier": 4}, 8),
        ("first_run", {"name": "federated", "rounds": 12}, 6),
    ],
)
def test_a_signal_stops_a_simulation_at_the_next_possible_checkpoint(ready, program, expected, tmp_path):
    tables = {"topology": {"name": "star"}} if program["name"] == "ad_psgd" else {}
    recipe, run, said = tiny(tmp_path, ready, program, **tables), tmp_path / "run", []
    with pytest.raises(KeyboardInterrupt) as stop:
        runs.simulate(recipe, 2, run, progress=signal_at(5), log=said.append)
    assert checkpoint.steps(run / "checkpoints", 1) == [expected]
    assert said[-1].startswith(f"stopping after step {expected}, with a checkpoint")
    assert stop.value.__notes__[-1].endswith(f"with a checkpoint of step {expected}")
    assert run_folder.read(run)["status"] == "stopped"
    assert runs.resume(run)["parameters_sha256"] == runs.simulate(recipe, 2, tmp_path / "whole")["parameters_sha256"]


def test_a_signal_does_not_interrupt_a_checkpoint_nor_is_it_lost_after_the_last_step(tmp_path, monkeypatch):
    write = checkpoint.write_tensors
    monkeypatch.setattr(checkpoint, "write_tensors", lambda *all: (signal.raise_signal(signal.SIGINT), write(*all)))
    with pytest.raises(KeyboardInterrupt):
        runs.simulate(tiny(tmp_path, program={"name": "synchronous_sgd", "steps": 3}), 2, tmp_path / "run")
    assert checkpoint.steps(tmp_path / "run" / "checkpoints", 1) == [3]


@pytest.mark.integration
def test_a_run_that_reaches_no_checkpoint_in_time_says_what_is_lost(tmp_path, monkeypatch):
    monkeypatch.setenv("QUORATE_STOP_SECONDS", "0")
    recipe, said = tiny(tmp_path, program={"name": "synchronous_sgd", "steps": 12}), []
    hanging = signal_at(5, lambda: threading.Event().wait(60))
    with pytest.raises(KeyboardInterrupt) as stop:
        runs.simulate(recipe, 2, tmp_path / "run", progress=hanging, log=said.append)
    assert said[-1].endswith("within 0 s (QUORATE_STOP_SECONDS): the steps since the last checkpoint are lost")
    assert "without a checkpoint" in stop.value.__notes__[-1]


@pytest.mark.integration
def test_the_best_model_of_early_stopping_survives(tmp_path):
    tables = {"record": {"checkpoint": 3, "evaluate": 1}, "early_stopping": {"metric": "accuracy", "patience": 6}}
    unlearning = {"optimizer": {"name": "sgd", "lr": 50.0}}
    recipe = tiny(tmp_path, program={"name": "synchronous_sgd", "steps": 40}, **tables, **unlearning)
    whole = runs.simulate(recipe, 2, tmp_path / "whole")
    with pytest.raises(KeyboardInterrupt):
        runs.simulate(recipe, 2, tmp_path / "run", progress=stop_at(whole["steps"] - 1))
    resumed = runs.resume(tmp_path / "run")
    assert whole["steps"] < 40
    assert (resumed["steps"], resumed["parameters_sha256"]) == (whole["steps"], whole["parameters_sha256"])


def assert_resumes(recipe, run, writers=2):
    (step,) = checkpoint.steps(run / "checkpoints", writers)
    assert 3 <= step < 60
    assert run_folder.read(run)["status"] == "stopped"
    whole = runs.simulate(load(recipe), 2, run.with_name("whole"))
    assert runs.resume(run)["parameters_sha256"] == whole["parameters_sha256"]
    return step


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("ready", "sent", "options"),
    [
        ("local_sgd", "0 parent SIGTERM", []),
        ("gossip", "1 group SIGTERM", []),
        pytest.param("first_run", "0 parent SIGTERM", ["--elastic"], marks=pytest.mark.torchft),
        pytest.param("first_run", "1 group SIGINT", [], marks=pytest.mark.slow),
        pytest.param("parameter_server", "0 self SIGHUP", [], marks=pytest.mark.slow),
        pytest.param("first_run", "1 group SIGTERM", ["--elastic"], marks=[pytest.mark.slow, pytest.mark.torchft]),
    ],
)
def test_real_workers_stop_with_a_checkpoint(ready, sent, options, tmp_path):
    recipe, run = write_signalling(tmp_path, ready), tmp_path / "run"
    words = [sys.executable, "-m", "quorate", "run", str(recipe), "--workers", "2", "--out", str(run), *options]
    ended = subprocess.run(
        words, env=os.environ | {"SIGNAL": sent}, capture_output=True, text=True, start_new_session=True, timeout=200
    )
    assert ended.returncode == 130, ended.stderr
    assert "Traceback" not in ended.stderr
    if options:  # an elastic run divides the samples otherwise than a simulation
        (step,) = checkpoint.steps(run / "checkpoints", 1)
        assert 3 <= step < 60
    else:
        step = assert_resumes(recipe, run)
    assert f"with a checkpoint of step {step}" in ended.stderr


@pytest.mark.slow
@pytest.mark.processes
def test_a_signal_to_one_process_of_a_cluster_stops_all_with_a_checkpoint(tmp_path):
    recipe, run = write_signalling(tmp_path), tmp_path / "run"
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    cluster = {"WORLD_SIZE": 2, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "SIGNAL": "1 self SIGTERM"}
    with ExitStack() as stack:
        ranks = [stack.enter_context(started("run", recipe, "--out", run, RANK=rank, **cluster)) for rank in range(2)]
        said = [each.communicate(timeout=200)[1] for each in ranks]
    assert [each.returncode for each in ranks] == [130, 130], said
    assert f"stopping after step {assert_resumes(recipe, run)}, with a checkpoint" in said[0]
