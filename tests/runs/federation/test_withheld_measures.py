"""A federation's test metrics and comparison don't give away what its study withholds."""

import json

import pytest

from quorate.runs import run_folder
from quorate.runs.recipe.recipe import parse
from quorate.runs.run import simulate
from quorate.statistics.results import read_study

pytestmark = pytest.mark.integration

RECIPE = """
workers = 3
task = {name = "table", file = "rows*.csv", test_file = "tested*.csv", target = "sick", model = "linear"}
partition = {name = "natural"}
program = {name = "federated", rounds = 2, cohort = 3}
optimizer = {name = "sgd", lr = 2.0}
"""


def run_with_errors(folder, errors, recipe=RECIPE, healthy=20):
    """Simulate three sites with 40 test rows each, of which the model gets the given numbers wrong."""
    folder.mkdir(exist_ok=True)
    for site, count in enumerate(errors):
        for name, wrong in (("rows", 0), ("tested", count)):
            first_sick = healthy if site == 0 else 20
            markers = [(1 + row / 100) * (1 if row >= first_sick else -1) for row in range(40)]
            lines = [f"{x},{'yes' if x > 0 or row < wrong else 'no'}\n" for row, x in enumerate(markers)]
            (folder / f"{name}{site}.csv").write_text("".join(["marker,sick\n", *lines]))
    result = simulate(parse(recipe, "recipe", folder), 3, folder / "run", folder)
    (validation,) = read_study(folder / "run").validations
    return result, validation, json.loads((folder / "run" / "clients.json").read_text())


def test_errors_on_the_servers_test_rows_are_shown_in_total_but_not_by_site(tmp_path):
    result, validation, clients = run_with_errors(tmp_path, [2, 0, 0])
    assert result["accuracy"] == pytest.approx(118 / 120)
    assert validation.pooled.measures["accuracy"].value == pytest.approx(118 / 120)
    assert not any("accuracy" in each.measures for each in validation.by_site.values())
    assert clients["federated"] == [1 - 2.5 / 40] * 3


def test_the_comparison_is_the_same_whichever_small_count_a_site_has(tmp_path):
    _, _, one = run_with_errors(tmp_path / "one", [1, 11, 0])
    _, _, four = run_with_errors(tmp_path / "four", [4, 8, 0])
    assert one["federated"] == pytest.approx(four["federated"])
    assert run_folder.read(tmp_path / "one" / "run")["comparison"]["federated"]["mean"] == pytest.approx(108 / 120)


def test_classes_by_client_are_not_listed_if_the_cohorts_table_withholds_them(tmp_path):
    _, _, clients = run_with_errors(tmp_path, [0, 0, 0], RECIPE + "study = {describe = true}", healthy=1)
    assert clients["labels"] is None
    assert run_folder.read(tmp_path / "run")["diagnosis"]["classes"] is None
