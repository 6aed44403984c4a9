"""Under the default masks, the server receives nothing about a single site but its number of rows."""

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf
import tomli_w

from quorate.runs.federation.own_results import keep_differences
from quorate.tasks.data.description import Difference
from tests.sites.disclosure.federation import FILE, Federation
from tests.sites.site.test_plans import make_tables

TRAINING = {
    "task": {"name": "table", "file": FILE, "target": "sick", "predictors": ["age", "arm"]},
    "program": {"name": "federated", "rounds": 2, "quorum": 3, "held_out": 0.3},
    "optimizer": {"name": "sgd", "lr": 0.1},
}
FLAGS = {"limits", "flags", "has_rows", "offer", "envelopes", "tests"}
"""The arrays about one site that hold its rules, flags, or random numbers."""


def run(folder, recipe, tables=None):
    federation = Federation(folder, tables or make_tables(), private_defaults=True, min_cell=1)
    outcome = federation.run(tomli_w.dumps(recipe))
    assert outcome.state == "finished", outcome.why
    return outcome


def list_figures(outcome):
    """Return the names of the arrays about single sites that hold any number, apart from the screening's tests."""
    queries = [each for each in outcome.transcript.queries if not each.statistic.name.startswith("screening")]
    arrays = [pair for query in queries for own in query.by_site.values() for pair in own.items()]
    return {name for name, values in arrays if np.isfinite(values).any()} - FLAGS


def make_study(formula, **tables):
    return {"task": {"name": "table", "file": FILE, "formula": formula}, "program": {"name": "regression"}, **tables}


@pytest.mark.integration
@pytest.mark.parametrize("is_asked", [False, True])
def test_a_training_has_metrics_by_site_only_on_request(tmp_path, is_asked):
    outcome = run(tmp_path, TRAINING | {"privacy": {"results_by_client": True} if is_asked else {}})
    (validation,) = outcome.study.validations
    assert "auc" in validation.pooled.measures
    found = [
        list_figures(outcome),
        validation.by_site,
        validation.gains,
        (outcome.folder / "clients.json").exists(),
        any("value" in reply.numbers for reply in outcome.transcript.replies),
    ]
    assert list(map(bool, found)) == [is_asked] * len(found)


@pytest.mark.integration
def test_a_regression_has_the_pooled_results_and_no_others(tmp_path):
    outcome = run(tmp_path, make_study("cost ~ age + arm"))
    pooled = pd.DataFrame([row for table in make_tables() for row in table])
    estimates = [each.estimate for each in outcome.study.regression.coefficients]
    assert sorted(estimates) == pytest.approx(sorted(smf.ols("cost ~ age + arm", pooled).fit().params))
    (age,) = (row for row in outcome.study.cohort.rows if row.variable == "age")
    assert [cell.mean for cell in age.cells] == pytest.approx([pooled["age"].mean()])
    assert not list_figures(outcome)


@pytest.mark.integration
def test_absolute_risks_are_pooled_only(tmp_path):
    recipe = make_study("Surv(days, died) ~ age", study={"risk_at": [300]})
    recipe["task"]["event"] = "yes"
    outcome = run(tmp_path, recipe)
    assert [each.site for each in outcome.study.regression.risks] == [None]
    assert not list_figures(outcome)


@pytest.mark.integration
def test_a_site_with_another_unit_stays_out_of_a_study_without_naming_the_column(tmp_path):
    tables = make_tables()
    tables[1] = [row | {"age": 12 * row["age"]} for row in tables[1]]
    outcome = Federation(tmp_path, tables, private_defaults=True).run(tomli_w.dumps(make_study("cost ~ age")))
    assert outcome.state == "failed"
    assert "`age`" not in " ".join(outcome.transcript.log)


@pytest.mark.integration
def test_no_loss_leaves_a_site_that_the_servers_noise_protects(tmp_path):
    features = run(tmp_path / "public", TRAINING).transcript.features
    privacy = {"clip_norm": 1.0, "noise_multiplier": 1.0, "secure_aggregation": False}
    recipe = TRAINING | {"task": TRAINING["task"] | {"features": features}, "privacy": privacy}
    federation = Federation(tmp_path / "private", make_tables(), private_defaults=True, secure_aggregation=False)
    outcome = federation.run(tomli_w.dumps(recipe))
    assert outcome.state == "finished", outcome.why
    assert {reply.numbers["loss"] for reply in outcome.transcript.replies} == {0.0}
    assert not any("value" in reply.numbers for reply in outcome.transcript.replies)


def test_a_server_cannot_search_for_a_quantile_by_made_up_summaries():
    def compare(median):
        return [Difference("`age` is lower", "", "", "unlikely" if median > 50 else "odd")]

    private = keep_differences(compare, most=1)
    for _ in range(2):  # as after a reconnection
        assert [(each.public, each.how) for each in private(40)] == [("", "odd")]
    assert private(60) == []
    assert "age" not in keep_differences(compare, most=1)(60)[0].public
