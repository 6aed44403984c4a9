"""The rows that a site with rules trains and tests on, and what it logs about them."""

from dataclasses import replace

import pytest
import torch

from quorate.federated.client import make_client
from quorate.sites.disclosure.training.model_inputs import protect_inputs
from quorate.sites.home.rules import RuleBroken
from tests.sites.site.requests import TRUE_ROWS, make_recipe
from tests.sites.site.ward_site import make_rules

TASK = """
task.name = "table"
task.file = "ward.csv"
task.target = "cost"
task.model = "linear"
task.test = 0.0
task.l2 = 0.0
task.features = [
    {name = "job", kind = "category", categories = ["clerk", "nurse", "pilot"]},
    {name = "cost", kind = "number"},
]
"""


@pytest.fixture(scope="module")
def clients(tmp_path_factory):
    """A client with two pilots and one extreme cost, in its training, test and validation rows."""
    folder = tmp_path_factory.mktemp("ward")
    rows = ["pilot,1", "pilot,2", "nurse,900", *["nurse,1", "nurse,2"] * 10, *["clerk,1", "clerk,2"] * 6]
    (folder / "ward.csv").write_text("\n".join(["job,cost", *rows]))
    recipe = make_recipe(task=TASK)
    training = recipe.training(3, folder)
    train = training.task.train
    training.task = replace(training.task, test=train, validation=train)
    return make_client(recipe.program, training, recipe.exchange, 3)


def protect(clients, more=""):
    log = []
    protected = protect_inputs(
        clients, 0, torch.arange(35), make_recipe(more, task=TASK), make_rules(), None, log.append
    )
    return protected.training.task, [each.rpartition(": ")[2] for each in log]


def test_a_recipe_must_choose_whether_a_numeric_target_loses_its_extremes(clients):
    with pytest.raises(RuleBroken, match=r"`true_rows = true` .* `true_rows = false`"):
        protect(clients)


def test_rare_jobs_and_extreme_costs_are_replaced_in_all_sets_and_counted(clients):
    task, log = protect(clients, "study.true_rows = false")
    for data in (task.train, task.test, task.validation):
        assert data.x.sum(0)[:3].tolist() == [12, 23, 0]
        assert data.y.max() == 2
    assert log == [
        "`job` in 2, `cost` in 1 of 35 training rows",
        "`job` in 2, `cost` in 1 of 35 test rows, unless you have approved this run",
        "`job` in 2, `cost` in 1 of 35 validation rows, unless you have approved this run",
    ]


@pytest.mark.parametrize(("more", "changed_sets"), [(TRUE_ROWS, 0), ("privacy.example_clip_norm = 1.0", 2)])
def test_true_rows_and_dp_sgd_leave_the_training_rows_as_they_are(clients, more, changed_sets):
    task, log = protect(clients, more)
    assert task.train.x.sum(0)[:3].tolist() == [12, 21, 2]
    assert task.train.y.max() == 900
    assert len(log) == changed_sets
