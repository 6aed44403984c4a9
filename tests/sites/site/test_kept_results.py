"""Under the default masks, the server receives nothing about a single site but its number of rows."""

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf
import tomli_w

from quorate.runs.federation.own_results import limit_comparisons
from quorate.statistics.regression.labels import list_names
from quorate.tasks.data.description import Difference
from tests.sites.disclosure.federation import FILE, Federation
from tests.sites.site.trial_tables import make_tables

TRAINING = {
    "task": {"name": "table", "file": FILE, "target": "sick", "predictors": ["age", "arm"]},
    "program": {"name": "federated", "rounds": 2, "quorum": 3, "held_out": 0.3},
    "optimizer": {"name": "sgd", "lr": 0.1},
}
FLAGS = {"limits", "flags", "has_rows", "offer", "envelopes", "tests", "verdicts", "coded"}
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


@pytest.mark.slow
def test_absolute_risks_are_pooled_only(tmp_path):
    recipe = make_study("Surv(days, died) ~ age", study={"risk_at": [300], "min_cell": 5})
    recipe["task"]["event"] = "yes"
    outcome = run(tmp_path, recipe)
    assert [each.site for each in outcome.study.regression.risks] == [None]
    assert "risks by site" not in " ".join(outcome.study.notes)
    assert not list_figures(outcome)


@pytest.mark.slow
def test_a_study_finds_each_kind_of_fault_without_a_sites_figures(tmp_path):
    random = np.random.default_rng(0)
    numbers = ["larger", "smaller", "range", "constant", "sentinel", "missing", "selective", "leak"]
    rows = pd.DataFrame({name: random.normal(80, 6, 1500).round(1) for name in numbers})
    rows["codes"] = random.integers(0, 2, 1500)
    rows["frequencies"] = (random.random(1500) < 0.2) * 1
    rows["sick"] = random.integers(0, 2, 1500)
    tables = [rows[site::3].reset_index(drop=True) for site in range(3)]
    own = tables[1]
    own["larger"] *= 2.2
    own["smaller"] /= 1000
    own["range"] += 30
    own["constant"] = 80.0
    own["sentinel"] = own["sentinel"].mask(own.index % 10 == 1, 999)
    own["missing"] = own["missing"].mask(own.index % 10 > 5)
    own["selective"] = own["selective"].mask((own.sick == 0) & (own.index % 10 > 2))
    own["leak"] = own["leak"] / 100 + 78 + 3 * own.sick
    own["codes"] += 1
    own["frequencies"] = 1 - own["frequencies"]
    own["sick"] = own["sick"].mask(own.index % 7 == 0)
    columns = [*numbers, "codes", "frequencies"]
    faults = ["larger: scale", "smaller: scale", "sentinel: far value"]
    faults += [f"{name}: {name}" for name in ("range", "constant", "selective", "codes", "frequencies")]
    study = {"describe": False, "accept": [*faults, "constant: left out"]}
    recipe = make_study("sick ~ " + " + ".join(columns), study=study)
    outcome = run(tmp_path, recipe, [each.to_csv(index=False) for each in tables])
    assert f"accepts these findings of the checks as real: {list_names(sorted(faults))}." in " ".join(
        outcome.study.notes
    )
    limits = [each for each in outcome.study.regression.warnings if " at site" in each]
    assert [each.split("`")[1] for each in limits] == ["leak", "missing", "selective", "sick"]
    assert all("at site `site-1`" in each for each in limits)
    assert not list_figures(outcome)


@pytest.mark.integration
def test_a_site_judges_itself_if_only_the_server_asks_for_results_by_site(tmp_path, monkeypatch):
    monkeypatch.setattr("quorate.programs.regression.keeps_results", lambda privacy: False)
    tables = make_tables()
    tables[1] = [row | {"age": 12 * row["age"]} for row in tables[1]]
    federation = Federation(tmp_path, tables, private_defaults=True, min_cell=1)
    outcome = federation.run(tomli_w.dumps(make_study("cost ~ age", study={"describe": False})))
    assert "`age` has a different scale at site `site-1`" in outcome.why


@pytest.mark.integration
def test_a_training_names_the_column_with_another_range(tmp_path):
    tables = make_tables()
    tables[1] = [row | {"age": row["age"] / 12 + 100} for row in tables[1]]
    log = " ".join(run(tmp_path, TRAINING, tables).transcript.log)
    assert "`site-1` (1) may not fit the others': `age` has a different scale" in log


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

    limited = limit_comparisons(compare, most=1)
    for _ in range(2):  # as after a reconnection
        assert limited(40) == compare(40)
    (beyond,) = limited(60)
    assert beyond.how == "odd"
    assert "not compared" in beyond.public
