"""Audits of samples that differ when they are read again."""

from __future__ import annotations

import pytest

from quorate.core.errors import DataError
from quorate.core.log import Notice
from quorate.runs import run, run_folder
from quorate.runs.recipe.recipe import parse
from tests.runs.preparation.jittered_task import TASK


def simulate(folder, tolerance, **options):
    (folder / "jittered.py").write_text(TASK)
    program = f'{{name = "federated", rounds = 2, batch = 16, audits = 3, tolerance = {tolerance}}}'
    parts = 'workers = 3\ntask = {name = "jittered.py:task"}\noptimizer = {name = "sgd", lr = 0.3}'
    recipe = parse(f"{parts}\nprogram = {program}", "recipe", folder)
    return run.simulate(recipe, 3, folder / "run", folder, more={run_folder.WITHOUT_REPORT: "a test"}, **options)


@pytest.mark.integration
def test_audits_that_compare_bits_are_refused(tmp_path):
    with pytest.raises(DataError, match="read again"):
        simulate(tmp_path, tolerance=0)


@pytest.mark.integration
def test_audits_with_a_tolerance_say_so_and_exclude_nobody_within_it(tmp_path):
    notes = []
    result = simulate(tmp_path, tolerance=0.2, log=notes.append)
    assert (result["steps"], result["excluded"]) == (2, [])
    assert any(isinstance(each, Notice) and "more than the `tolerance` of 0.2" in each for each in notes)
