"""Test rows that repeat training rows are told from rows that are equal by chance."""

from collections import Counter
from dataclasses import replace

import numpy as np
import pytest
import torch

from quorate.federated.seen_rows import exceeds_chance, has_seen_test_rows
from quorate.runs import run_folder
from quorate.runs.recipe.recipe import parse
from quorate.runs.run import simulate
from quorate.statistics.results import read_study
from quorate.tasks import Data
from quorate.tasks.data.samples import Samples
from tests.tiny import classes, training

TRAINING = 'program = {name = "federated", rounds = 1}\noptimizer = {name = "sgd", lr = 0.1}'
REGRESSION = 'program = {name = "regression"}\npartition = {name = "iid"}\nstudy = {accept = ["duplicates"]}'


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


@pytest.mark.slow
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


@pytest.mark.parametrize(
    ("train", "tested", "most"),
    [
        # The chance is 1/10, and the limit 0.1 + 4 sqrt(0.09 (1/1000 + 2/8)) = 0.7012.
        (Counter(range(8)), 1000, 701),
        # 9 of 48 rows repeat, so the chance is 10/50, and the limit 0.2 + 4 sqrt(0.16 (1/100 + 2/48)) = 0.5637.
        (Counter(range(2, 41)) + Counter({0: 7, 1: 2}), 100, 56),
    ],
)
def test_matches_must_exceed_chance_by_four_standard_deviations(train, tested, most):
    for matches in (most, most + 1):
        assert exceeds_chance(train, Counter({0: matches, -1: tested - matches})) == (matches > most)


@pytest.mark.parametrize(("counts", "is_copy"), [((12, 8), True), ((12, 7), False), ((1, 1), True), ((), False)])
def test_equal_sets_are_copies_if_they_have_20_rows_or_only_distinct_ones(counts, is_copy):
    rows = Counter(dict(enumerate(counts)))
    assert exceeds_chance(rows, rows) == is_copy


@pytest.mark.parametrize(
    ("once", "twice", "thrice", "is_copy"),
    [
        (0, 0, 20, True),
        (0, 0, 19, False),
        (1, 0, 20, False),
        (1, 20, 0, True),
        (1, 19, 0, False),
        (28, 30, 3, False),  # 30^2 = 6 (28 + 2) (3 + 2)
        (27, 30, 3, True),
    ],
)
def test_rows_that_were_copied_before_the_split_are_noticed(once, twice, thrice, is_copy):
    rows = Counter(dict(enumerate([3] * thrice + [2] * twice + [1] * once)))
    test = Counter([0])
    assert exceeds_chance(rows - test, test) == is_copy


def test_copies_within_the_training_rows_do_no_harm():
    assert not exceeds_chance(Counter(2 * list(range(30))), Counter([-1, -1]))


def test_each_client_has_its_own_verdict_on_held_out_rows():
    task = classes()
    rows = torch.tensor([0, 1, 2, 0, 1, 2, 3, 4, 5, 6, 7, 8])
    made = training(replace(task, train=Data(task.train.x[rows], task.train.y[rows])), 2)
    for client, (trained_on, held_out) in enumerate(torch.arange(12).view(2, 2, 3)):
        assert has_seen_test_rows(made, client, trained_on, made.task.train, held_out) == (client == 0)


@pytest.mark.parametrize("is_lazy", [False, True])
@pytest.mark.parametrize(("x_shift", "y_shift"), [(0, 0), (1, 0), (0, 1)])
def test_common_test_data_are_compared_with_the_inputs_and_targets_of_all_clients(is_lazy, x_shift, y_shift):
    def wrap(x, y):
        return Samples(list(zip(x, y, strict=True))) if is_lazy else Data(x, y)

    task = classes(n=3)
    made = training(replace(task, train=wrap(task.train.x, task.train.y)), 2)
    test = wrap(task.train.x + x_shift, task.train.y + y_shift)
    assert has_seen_test_rows(made, 0, torch.tensor([0]), test, torch.tensor([2])) == (x_shift == y_shift == 0)
    assert not has_seen_test_rows(made, 1, torch.tensor([1]), test, torch.arange(0))
