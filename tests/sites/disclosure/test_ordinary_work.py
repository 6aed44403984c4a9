"""Ordinary studies finish at sites with default rules, with the estimates of statsmodels."""

import re
from pathlib import Path

import pandas as pd
import pytest

from quorate.core.files import parse_toml
from quorate.sites.home.rules import Rules
from tests.sites.disclosure import ordinary
from tests.sites.disclosure.federation import FILE, Federation
from tests.sites.disclosure.operators import approve_requests

pytestmark = pytest.mark.integration

MANUAL = Path(__file__).parents[3] / "docs" / "studies.md"
HEART = [f"heart/processed.{name}.data" for name in ("cleveland", "hungarian", "switzerland", "va")]


@pytest.mark.slow
def test_18_of_20_analyses_match_statsmodels_and_the_others_say_what_to_change(tmp_path):
    others = {}
    for name, analysis in ordinary.ANALYSES.items():
        outcome, differences = ordinary.run_analysis(analysis, tmp_path / name)
        if differences:
            others[name] = ordinary.collect_messages(outcome)
    assert len(ordinary.ANALYSES) - len(others) >= 18, others
    for name, messages in others.items():
        assert any(f"`{rule}" in messages for rule in Rules.model_fields), (name, messages)


def read_listing(name):
    return re.search(rf"```toml\n# {name}\n(.*?)```", MANUAL.read_text(), re.DOTALL)[1]


def fit_heart_study(paths):
    header = parse_toml(read_listing("site.toml"))["header"]
    table = pd.concat([pd.read_csv(path, names=header, na_values="?") for path in paths], ignore_index=True)
    pain = table.pain.map({1: "typical", 2: "atypical", 3: "non-anginal", 4: "none"})
    table = table.assign(
        sex=table.sex.map({0: "female", 1: "male"}),
        pain=pd.Categorical(pain, ["none", "typical", "atypical", "non-anginal"]),
        angina=table.angina.map({0: "no", 1: "yes"}),
        disease=table.disease > 0,
        pressure=table.pressure.where(table.pressure != 0),
    )
    formula = "disease ~ age + sex + pain + pressure + heart_rate + angina + st_depression"
    return ordinary.fit_with_statsmodels(ordinary.Analysis("", "logistic", formula), table)


@pytest.mark.slow
@pytest.mark.data(*HEART)
@pytest.mark.parametrize(
    ("setting", "rules", "design"),
    [("folds = 5", {}, "cross_validation"), ("leave_one_site_out = true", {"site_sums": True}, "leave_one_site_out")],
)
def test_heart_study_of_the_manual_matches_statsmodels(tmp_path, data_folder, monkeypatch, setting, rules, design):
    approve_requests(monkeypatch)
    paths = [data_folder / name for name in HEART]
    tables = [path.read_text() for path in paths]
    federation = Federation(
        tmp_path, tables, site_file=read_listing("site.toml"), real_masks=True, approve="ask", **rules
    )
    for place, path in zip(federation.places, paths, strict=True):
        (place.data / FILE).rename(place.data / path.name)
    outcome = federation.run(read_listing("study.toml").replace("folds = 5", setting))
    assert not ordinary.list_differences(outcome, fit_heart_study(paths)), ordinary.collect_messages(outcome)
    assert outcome.study.cohort is not None, outcome.study.notes
    measures = {each.design: each.pooled.measures for each in outcome.study.validations}
    assert "auc" in measures.get(design, {}), outcome.study.notes
