from __future__ import annotations

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from quorate.analyses.measurement import format_cluster_file, machines_to_json, measure, require_writable
from quorate.core.errors import RecipeError, RunError
from quorate.runs.recipe.cluster_file import load_cluster
from quorate.runs.recipe.cluster_text import Machine
from quorate.runs.recipe.recipe import load
from tests.commands import write_recipe

MACHINE = Machine(host="a", seconds_per_sample=1e-4, uplink=1e6, downlink=2e6, latency=0.01)


@pytest.mark.integration
def test_the_first_comment_names_time_task_and_machines(tmp_path):
    recipe = load(write_recipe(tmp_path))
    written = format_cluster_file(recipe, [MACHINE, MACHINE.model_copy(update={"host": "b\nuplink = 3"})])
    first, second, third, *_ = written.splitlines()
    assert first.startswith("# Measured on 20")
    assert first.endswith(" UTC by `quorate measure first_run`, on 2 ranks:")
    assert second == "# task `digits`, batches of 32, 1 thread."
    assert third == "# By rank: a, b?uplink = 3"
    (tmp_path / "ours.toml").write_text(written)
    assert load_cluster(tmp_path / "ours.toml", 2).machine_value(1, "uplink") == 1e6


def test_json_has_seconds_and_bytes_by_rank():
    found = machines_to_json([MACHINE, MACHINE])[1]
    assert (found["rank"], found["uplink"], found["watts"]) == (1, 1e6, None)


def test_a_file_that_cannot_be_written_is_refused_before_anything_is_measured(tmp_path, monkeypatch):
    def refused(out):
        with pytest.raises(RunError) as error:
            require_writable(out)
        assert error.value.hint == "name another file with --out"
        return error.value.problem

    assert refused(tmp_path) == f"can't write to `{tmp_path}`: it is a folder"
    missing = tmp_path / "none" / "a.toml"
    assert refused(missing) == f"can't write to `{missing}`: there is no folder `{missing.parent}`"
    require_writable(tmp_path / "a.toml")
    monkeypatch.setattr(os, "access", lambda *_: False)
    assert refused(tmp_path / "a.toml") == f"can't write to `{tmp_path / 'a.toml'}`: permission denied"


@pytest.mark.integration
def test_a_party_s_columns_cannot_be_timed_alone():
    with pytest.raises(RecipeError, match="`vertical_split_learning` splits each sample across machines"):
        measure(load(Path("vertical_split_learning")), SimpleNamespace(size=3, rank=0), None)
