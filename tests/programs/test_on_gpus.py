"""Every program on emulated GPUs: what stays on the CPU, CUDA refuses."""

from __future__ import annotations

import json

import pytest

from quorate.runs import run as runs
from quorate.runs.recipe.recipe import resolve
from tests import emulated_gpu
from tests.exchange.codecs.laws import NAMES
from tests.forked import ranks
from tests.programs.gpu_programs import EVERY, PROGRAMS, RANKS, TEXT
from tests.programs.gpu_recipes import RUNS
from tests.tasks.vertical.parties import write_tables


def run(name, changes, folder, monkeypatch):
    """Make a whole run on processes with a GPU each, and return its result."""
    whole = {"seed": 1, "workers": RANKS, "task": {"name": "digits"}, "optimizer": {"name": "adam", "lr": 0.01}}
    whole |= {"record": {"evaluate": 2, "checkpoint": 2}} | changes | {"processes": {"device": "cuda", "timeout": 60}}
    whole["program"] = {"name": name.partition(",")[0], "steps": 4, "batch": 8} | changes.get("program", {})
    recipe = resolve(whole, "on GPUs", folder)
    with emulated_gpu.workers_on_gpus(monkeypatch):
        return runs.processes(recipe, recipe.workers, folder / "run", folder)


MIXED = pytest.param(1, marks=pytest.mark.slow, id="on a GPU and a CPU")


@pytest.fixture(scope="module", params=[pytest.param(RANKS, id="on GPUs"), MIXED])
def results(request, tmp_path_factory):
    """How each program has ended, on each rank."""
    folder = tmp_path_factory.mktemp("gpu_programs")
    (folder / "text.txt").write_text(TEXT)
    write_tables(folder)
    ranks("tests.programs.gpu_programs", [(rank, folder / "store", folder, request.param) for rank in range(RANKS)])
    return [json.loads((folder / f"results-{rank}.json").read_text()) for rank in range(RANKS)]


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("name", [*PROGRAMS, *NAMES])
def test_a_program_trains_and_a_codec_compresses(name, results):
    assert [each[name] for each in results] == ["trained"] * RANKS


@pytest.mark.processes
def test_early_stopping_ends_workers_that_wait_for_the_mean_of_their_models(monkeypatch, tmp_path):
    changes = {
        "program": {"steps": 60},
        "optimizer": {"name": "sgd", "lr": 3.0},
        "record": {"evaluate": 1, "checkpoint": 0},
        "early_stopping": {"metric": "accuracy", "patience": 1},
    }
    assert run("local_sgd", EVERY | changes, tmp_path, monkeypatch)["steps"] < 60


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize("name", RUNS)
def test_a_whole_run_on_gpus(name, monkeypatch, tmp_path):
    write_tables(tmp_path)
    assert run(name, RUNS[name], tmp_path, monkeypatch)["accuracy"] > 0
