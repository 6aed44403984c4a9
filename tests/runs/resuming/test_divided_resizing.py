from __future__ import annotations

import pytest

from quorate.core.errors import RunError
from quorate.runs import final_model, run_folder
from quorate.runs import run as runs
from quorate.runs.recipe.recipe import load
from tests.commands import stop_at, write_recipe

PROGRAM = {"name": "pipeline", "steps": 12, "batch": 8, "micro_batches": 4}
CHANGES = {"program": PROGRAM, "mesh": {"data": 2}}


def stopped(recipe, folder):
    with pytest.raises(KeyboardInterrupt):
        runs.simulate(recipe, 8, folder, progress=stop_at(9))


@pytest.mark.slow
def test_a_pipeline_continues_with_any_number_of_stages_to_the_same_bits(tmp_path):
    recipe = load(write_recipe(tmp_path, CHANGES, "pipeline"))
    whole = runs.simulate(recipe, 8, tmp_path / "whole")
    for size in (8, 2, 18):
        folder = tmp_path / f"{size}"
        stopped(recipe, folder)
        assert runs.resume(folder, size=size)["parameters_sha256"] == whole["parameters_sha256"]
        assert run_folder.read(folder)["workers"] == size
    final = final_model.load(tmp_path / "2")
    assert (
        final.task.metrics["accuracy"](final_model.outputs(final, final.task.test.x), final.task.test.y)
        == (whole["accuracy"])
    )


@pytest.mark.integration
def test_copies_that_do_not_fit_the_workers_are_refused(tmp_path):
    stopped(load(write_recipe(tmp_path, CHANGES, "pipeline")), tmp_path / "run")
    with pytest.raises(RunError, match="can't continue with 5 workers") as refused:
        runs.resume(tmp_path / "run", size=5)
    assert refused.value.hint == "--workers 4"


@pytest.mark.slow
def test_a_cut_for_the_old_number_of_stages_is_replaced(tmp_path):
    cut = {"name": "at", "units_before": [1, 2, 3]}
    stopped(load(write_recipe(tmp_path, CHANGES | {"cut": cut}, "pipeline")), tmp_path / "run")
    runs.resume(tmp_path / "run", size=4)
    assert run_folder.read_run_recipe(tmp_path / "run").tables["cut"]["name"] == "balanced"
