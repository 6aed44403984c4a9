"""The ready recipes for slow links differ in how they divide the work, and in nothing else."""

from __future__ import annotations

import tomllib

import pytest

from quorate.runs import run as runs
from quorate.runs.recipe.recipe import parse
from tests.commands import RECIPES
from tests.tasks.shakespeare_file import write

READY = sorted((RECIPES / "slow_links").glob("*.toml"))


def test_model_optimizer_and_machines_are_the_same():
    tables = [tomllib.loads(path.read_text()) for path in READY]
    for key in ("seed", "workers", "task", "optimizer", "cluster", "record"):
        assert all(table[key] == tables[0][key] for table in tables), key


def test_each_takes_as_many_samples_in_a_step():
    programs = {path.stem: tomllib.loads(path.read_text())["program"] for path in READY}
    assert list(programs) == ["data_parallel", "data_parallel_int8", "local_sgd", "pipeline", "pipeline_int8"]
    assert {each["batch"] * (1 if each["name"] == "pipeline" else 4) for each in programs.values()} == {32}


@pytest.mark.slow
@pytest.mark.usefixtures("without_reports")
def test_a_pipeline_takes_less_time_than_data_parallelism_with_the_same_codec(tmp_path):
    folder, seconds = write(tmp_path, A="To be, or not to be. " * 200), dict[str, float]()
    for path in (each for each in READY if each.stem != "local_sgd"):
        text = (
            path.read_text().replace("steps = 150", "steps = 2").replace("test_sequences = 128", "test_sequences = 1")
        )
        recipe = parse(text, path.stem, path.parent)
        seconds[path.stem] = runs.simulate(recipe, 4, tmp_path / path.stem, folder)["clock_seconds"]
    assert seconds["pipeline"] < 0.7 * seconds["data_parallel"]
    assert seconds["pipeline_int8"] < 0.7 * seconds["data_parallel_int8"]
