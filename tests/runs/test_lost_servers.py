"""Whole runs that lose a parameter server: simulated ones, and real processes that are killed at a chosen message."""

from __future__ import annotations

import json
import os
import signal
import socket
from contextlib import ExitStack

import pytest
import tomli_w

import quorate
from quorate.core import checkpoint
from quorate.core.jsonl import read_lines
from quorate.core.trees import leaves
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import load
from tests.commands import (
    RECIPES,
    has_checkpoint,
    metrics,
    output_of,
    refusal,
    result,
    started,
    stop_at,
    until,
    workers,
)
from tests.programs.parameter_servers import dying

STEPS = 6
MOMENTS = 17 * STEPS + 5  # of each server: 17 in a step, and the end


def make_tables(width=5, **program):
    return {
        "workers": 2 + program.get("servers", 2),
        "task": {"name": f"{dying.__name__}:task", "width": width},
        "program": {"name": "parameter_server", "servers": 2, "colocated": False, "replicas": 1}
        | {"steps": STEPS, "batch": 4}
        | program,
        "optimizer": {"name": "adam", "lr": 0.01},
        "record": {"checkpoint": 2, "evaluate": 2},
        "processes": {"timeout": 60},
    }


def write_recipe(folder, tables):
    path = folder / "recipe.toml"
    path.write_text(tomli_w.dumps(tables))
    return path


def list_words(folder, tables):
    return "run", write_recipe(folder, tables), "--workers", tables["workers"], "--out", folder / "run", "--json"


def run_real(folder, tables, fatal):
    return output_of(*list_words(folder, tables), **{dying.VARIABLE: json.dumps(fatal)})


def simulate_undisturbed(folder, tables):
    plain = tables | {"program": tables["program"] | {"replicas": 0}}
    return quorate.run(plain, out=folder / "undisturbed").result["parameters_sha256"]


def list_test_losses(run):
    return [(line["step"], line["test_loss"]) for line in metrics(run) if "test_loss" in line]


def list_lost(run):
    return [event["left"] for event in read_lines(run / "events.jsonl")]


@pytest.mark.integration
@pytest.mark.parametrize("rank", [2, 3])
def test_simulation_names_the_lost_server_and_resumes_from_a_later_checkpoint(rank, tmp_path):
    tables = make_tables()
    expected = simulate_undisturbed(tmp_path, tables)
    tables["cluster"] = {"seconds_per_sample": 0.25, "event": [{"kind": "crash", "ranks": [rank], "at": 1.5}]}
    said = []
    with pytest.raises(KeyboardInterrupt):
        runs.simulate(load(write_recipe(tmp_path, tables)), 4, tmp_path / "run", progress=stop_at(5), log=said.append)
    assert f"step 1: the server of rank {rank} is lost; the run continues with the copies on rank {5 - rank}" in said
    assert checkpoint.steps(tmp_path / "run" / "checkpoints", 1) == [2, 4]
    assert runs.resume(tmp_path / "run")["parameters_sha256"] == expected
    assert list_test_losses(tmp_path / "run") == list_test_losses(tmp_path / "undisturbed")


@pytest.mark.integration
def test_elastic_run_is_refused(tmp_path, monkeypatch, capsys):
    said = refusal(monkeypatch, capsys, *list_words(tmp_path, make_tables()), "--elastic")
    assert "leave out --elastic" in said


def list_kills():
    yield pytest.param(2, 26, 5)
    yield pytest.param(3, 51, 5)
    for rank in (2, 3):
        for moment in (1, 2, *range(19 + rank, 38, 2), MOMENTS - 7, MOMENTS - 3, MOMENTS):
            yield pytest.param(rank, moment, 5, marks=pytest.mark.slow)
    for moment in range(20, 38, 3):  # messages of 4 MB, which the kill cuts short
        yield pytest.param(2, moment, 200_000, marks=pytest.mark.slow)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(("rank", "moment", "width"), list(list_kills()))
def test_killed_server_changes_neither_model_nor_evaluations_nor_checkpoints(rank, moment, width, tmp_path):
    tables = make_tables(width)
    status, out, err = run_real(tmp_path, tables, {rank: moment})
    run = tmp_path / "run"
    assert status == 0, err
    assert result(out)["parameters_sha256"] == simulate_undisturbed(tmp_path, tables)
    assert list_test_losses(run) == list_test_losses(tmp_path / "undisturbed")
    assert f"the server of rank {rank} is lost; the run continues with the copies on rank {5 - rank}" in err
    assert list_lost(run) == [[f"rank {rank}"]]
    assert checkpoint.steps(run / "checkpoints", 4)[-1] == STEPS


@pytest.mark.slow
@pytest.mark.processes
def test_loss_of_all_copies_ends_the_run_which_resumes_with_all_servers(tmp_path):
    tables = make_tables()
    status, _, err = run_real(tmp_path, tables, {2: 10, 3: 75})
    assert status == 1
    assert "the servers of ranks 2 and 3 are both lost, and with them all copies of a range" in err
    assert checkpoint.steps(tmp_path / "run" / "checkpoints", 4)
    # Rank 2 has no state in that checkpoint, and has to finish alone with what rank 3 gives it.
    status, out, err = output_of("resume", tmp_path / "run", "--json", **{dying.VARIABLE: json.dumps({3: 35})})
    assert status == 0, err
    assert "the server of rank 3 is lost" in err
    assert result(out)["parameters_sha256"] == simulate_undisturbed(tmp_path, tables)


@pytest.mark.slow
@pytest.mark.processes
def test_run_resumes_without_the_files_of_one_server(tmp_path):
    tables = make_tables()
    run = tmp_path / "run"
    status, _, err = run_real(tmp_path, tables, {0: 70})
    assert "rank 0 was killed by SIGKILL" in err
    for path in (run / "checkpoints").glob("step-*.3-of-4.*"):
        path.unlink()
    status, out, err = output_of("resume", run, "--json")
    assert status == 0, err
    assert "no machine has the checkpoint of rank 3, which gets its state from the replicas" in err
    assert result(out)["parameters_sha256"] == simulate_undisturbed(tmp_path, tables)


@pytest.mark.slow
@pytest.mark.processes
def test_cluster_without_a_common_file_system_resumes_without_the_lost_machine(tmp_path, monkeypatch):
    tables = make_tables()
    recipe = write_recipe(tmp_path, tables)

    def launch(words, machines, fatal):
        with socket.create_server(("127.0.0.1", 0)) as free:
            port = free.getsockname()[1]
        cluster = {"WORLD_SIZE": 4, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "PYTHONPATH": RECIPES.parent}
        cluster[dying.VARIABLE] = json.dumps(fatal)
        ranks = []
        with ExitStack() as stack:
            for rank, machine in enumerate(machines):
                (tmp_path / machine).mkdir(exist_ok=True)
                monkeypatch.chdir(tmp_path / machine)
                ranks.append(stack.enter_context(started(*words, "--json", RANK=rank, **cluster)))
            said = [each.communicate(timeout=200) for each in ranks]
        return [each.returncode for each in ranks], said

    launch(["run", recipe, "--out", "run"], "abcd", {2: 10, 3: 75})
    assert list_lost(tmp_path / "a" / "run")[0] == ["rank 2"]
    assert checkpoint.list_writer_steps(tmp_path / "a" / "run" / "checkpoints", 3, 4) == []
    codes, said = launch(["resume", "run"], "abed", {3: 35})
    assert codes == [0, 0, 0, -signal.SIGKILL], said
    assert result(said[0][0])["parameters_sha256"] == simulate_undisturbed(tmp_path, tables)
    assert list_lost(tmp_path / "a" / "run")[-1] == ["rank 3"]


@pytest.mark.slow
@pytest.mark.processes
def test_signal_stops_with_a_checkpoint_after_a_server_is_lost(tmp_path):
    tables = make_tables(steps=600, servers=3)
    tables["record"] = {"checkpoint": 50}
    run = tmp_path / "run"
    with started(*list_words(tmp_path, tables), **{dying.VARIABLE: json.dumps({3: 30})}) as process:
        until(has_checkpoint(run))
        os.kill(workers(run)[0], signal.SIGTERM)
        _, err = process.communicate(timeout=200)
    step = checkpoint.steps(run / "checkpoints", 5)[-1]
    assert f"stopping after step {step}, with a checkpoint" in err
    assert list_lost(run) == [["rank 3"]]
    status, out, err = output_of("resume", run, "--json")
    assert status == 0, err
    assert result(out)["parameters_sha256"] == simulate_undisturbed(tmp_path, tables)


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("staleness", [1, float("inf")])
@pytest.mark.parametrize(("rank", "moment"), [(2, 30), (3, 47), (2, 64)])
def test_asynchronous_run_has_applied_each_update_once_after_a_kill(staleness, rank, moment, tmp_path):
    status, _, err = run_real(tmp_path, make_tables(staleness=staleness, barrier=2), {rank: moment})
    assert status == 0, err
    assert list_lost(tmp_path / "run") == [[f"rank {rank}"]]
    saved = checkpoint.latest(tmp_path / "run" / "checkpoints", 4)
    counts = {float(count) for name, count in leaves(saved.own[5 - rank]) if name.endswith("step")}
    assert counts == {2 * STEPS}  # Adam's own count


@pytest.mark.slow
@pytest.mark.processes
def test_early_stopping_ends_a_run_that_has_lost_a_server(tmp_path):
    tables = make_tables(steps=200) | {"early_stopping": {"metric": "loss", "patience": 3, "validation": 0.25}}
    tables["optimizer"]["lr"] = 1.0
    status, out, err = run_real(tmp_path, tables, {3: 25})
    assert status == 0, err
    assert result(out)["steps"] < 200
    assert result(out)["parameters_sha256"] == simulate_undisturbed(tmp_path, tables)
    assert list_lost(tmp_path / "run") == [["rank 3"]]
