"""Quorate from Python: runs, comparisons and folders as objects."""

from __future__ import annotations

import inspect
import subprocess
import sys

import pytest
import torch
from torch import nn

import quorate
from quorate.core.errors import RecipeError, RunError
from quorate.exchange.codecs.fp16 import Fp16
from quorate.exchange.codecs.int8 import Int8
from quorate.runs import run_folder
from quorate.runs.run import simulate
from tests.commands import write_recipe

pytestmark = pytest.mark.usefixtures("without_reports")
SHORT = {"name": "synchronous_sgd", "steps": 12, "batch": 8}


def blobs():
    y = torch.arange(60) % 3
    x = y[:, None] + torch.linspace(-1, 1, 240).reshape(60, 4)
    data = quorate.Data(x, y)
    return quorate.Task(lambda: nn.Linear(4, 3), nn.functional.cross_entropy, data, data)


@pytest.mark.integration
def test_a_run_is_an_object_with_the_results_of_its_folder(tmp_path):
    made = quorate.run("first_run", simulate=2, program=SHORT, record={"evaluate": 4}, out=tmp_path / "run")
    held = run_folder.read(tmp_path / "run")
    assert made.result == held["result"]
    assert (made.status, made.accuracy, made.loss) == ("finished", held["result"]["accuracy"], held["result"]["loss"])
    assert made.metrics[-1]["step"] == 12
    assert made.model(torch.zeros(1, 64)).shape == (1, 10)
    assert dict(made.model.named_parameters()).keys() == made.parameters.keys()
    assert quorate.load(tmp_path / "run") == made
    assert f"run:    {tmp_path / 'run'}" in repr(made)
    assert "<svg" in made._repr_html_()


@pytest.mark.integration
def test_python_and_the_command_line_give_the_same_parameters(tmp_path):
    path = write_recipe(tmp_path)
    recipe = quorate.runs.recipe.recipe.load(path)
    expected = simulate(recipe, 3, tmp_path / "one")["parameters_sha256"]
    assert quorate.simulate(path, 3, out=tmp_path / "other").result["parameters_sha256"] == expected


@pytest.mark.integration
def test_a_task_needs_no_recipe(tmp_path):
    made = quorate.run(blobs(), simulate=2, program=SHORT, out=tmp_path / "run")
    assert made.result["steps"] == 12
    assert made.model.weight.shape == (3, 4)
    assert quorate.run(blobs, simulate=2, program=SHORT, out=tmp_path / "named").result["steps"] == 12
    assert run_folder.read(tmp_path / "named")["task"] == "tests.test_api:blobs"


@pytest.mark.slow
def test_loading_an_in_memory_task_from_another_process_explains_why_it_fails(tmp_path):
    quorate.run(blobs(), simulate=2, program=SHORT, out=tmp_path / "run")
    code = f"import quorate; quorate.load({str(tmp_path / 'run')!r}).model"
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert "was an object in the memory of the program that started it" in ended.stderr


@pytest.mark.slow
def test_recipes_are_compared_and_swept_by_several_seeds(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    options = {"simulate": 2, "program": SHORT, "processes": 1}
    swept = quorate.sweep("first_run", {"optimizer.lr": [0.1, 0.2]}, seeds=2, **options)
    assert swept.frame().shape[0] == 4
    assert swept.report.is_file()
    compared = quorate.compare("first_run", blobs, seeds=2, metric="loss", **options)
    assert [row.name for row in compared.rows] == ["first_run", "blobs"]
    assert (
        compared.frame()["loss"].to_list()[:2]
        == swept.frame().filter(swept.frame()["optimizer.lr"] == 0.2)["loss"].to_list()
    )
    with pytest.raises(RecipeError, match="a finished run has one seed"):
        quorate.compare(quorate.load(swept.rows[0].outcomes[0].folder), seeds=2)


@pytest.mark.slow
def test_a_sweep_takes_components_as_objects(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    codecs = [Int8(), Fp16()]
    swept = quorate.sweep("first_run", {"codec": codecs}, seeds=2, simulate=2, program=SHORT, processes=1)
    assert swept.frame()["codec"].n_unique() == swept.frame()["bytes"].n_unique() == 2
    swept.write("codecs.tex")
    assert "tabular" in (tmp_path / "codecs.tex").read_text()


def test_mistakes_are_refused(tmp_path):
    with pytest.raises(RecipeError, match="exclude each other"):
        quorate.run("first_run", simulate=2, workers=2)
    with pytest.raises(RecipeError, match="did you mean `first_run`"):
        quorate.run("frist_run")
    with pytest.raises(RunError, match="is not a run folder"):
        quorate.load(tmp_path)


def test_the_package_lists_its_public_names():
    assert {"Data", "Driven", "Overlap", "Task", "compare", "ddp_hook", "load", "run", "simulate"} <= set(dir(quorate))
    with pytest.raises(AttributeError, match="no attribute `runn`"):
        _ = quorate.runn


@pytest.mark.integration
def test_a_function_is_called_at_each_evaluation(tmp_path):
    found = []
    quorate.run(
        "first_run",
        simulate=2,
        out=tmp_path / "run",
        program={"name": "synchronous_sgd", "steps": 30, "batch": 16},
        record={"evaluate": 10},
        on_evaluation=lambda step, measures: found.append((step, measures["accuracy"])),
    )
    assert [step for step, _ in found] == [10, 20, 30]


def test_the_package_lists_only_its_public_names_and_run_shows_its_arguments():
    assert [name for name in dir(quorate) if not name.startswith("_")] == quorate.__all__
    assert {"data", "out", "workers"} <= inspect.signature(quorate.run).parameters.keys()
    assert inspect.isfunction(quorate.run)
