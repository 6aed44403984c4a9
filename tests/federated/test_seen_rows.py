"""Test rows that repeat training rows are told from rows that are equal by chance."""

from collections import Counter

import numpy as np
import pytest

from quorate.federated._seen_rows import exceeds_chance
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import parse
from quorate.runs.run import simulate
from quorate.statistics.results import read_study

TRAINING = 'program = {name = "federated", rounds = 1}\noptimizer = {name = "sgd", lr = 0.1}'
REGRESSION = 'program = {name = "regression"}\npartition = {name = "iid"}'


@pytest.mark.parametrize("kinds", [4, 60, 400, 5000, 10**9])
def test_independent_rows_pass_and_a_copy_does_not(kinds):
    for rows in np.random.default_rng(0).integers(kinds, size=(20, 400)).tolist():
        assert not exceeds_chance(Counter(rows[:320]), Counter(rows[320:]))
        assert exceeds_chance(Counter(rows), Counter(rows))


def test_each_copy_of_a_training_row_counts_as_a_match():
    train = Counter(range(300))
    new_rows = Counter(range(300, 340))
    copies = Counter({0: 30, 1: 30})  # 60 % of the test rows, although no training row equals another
    assert exceeds_chance(train, new_rows + copies)


@pytest.mark.integration
@pytest.mark.parametrize("program", [TRAINING, REGRESSION], ids=["training", "regression"])
@pytest.mark.parametrize(
    ("files", "first", "design"),
    [
        ('file = "a.csv", test_file = "b.csv"', 200, "held_out"),
        ('file = "a.csv", test_file = "b.csv"', 180, "overlapping"),
        ('file = ["a.csv", "b.csv"], test = 0.3', 0, "overlapping"),
    ],
)
def test_only_new_rows_are_held_out_and_get_a_verdict(tmp_path, program, files, first, design):
    lines = [f"{x},{y}\n" for x, y in np.random.default_rng(0).normal(size=(400, 2)).round(3)]
    (tmp_path / "a.csv").write_text("".join(["x,y\n", *lines[:200]]))
    (tmp_path / "b.csv").write_text("".join(["x,y\n", *sorted(lines[first : first + 200])]))
    recipe = parse(f'workers = 2\ntask = {{name = "table", target = "y", {files}}}\n{program}', "recipe", tmp_path)
    simulate(recipe, 2, tmp_path / "run", tmp_path, more={run_folder.WITHOUT_REPORT: "a test"})
    found = read_study(tmp_path / "run").validations[-1]
    assert found.design == design
    assert bool(found.gains) == (design == "held_out")
