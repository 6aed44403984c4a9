"""Each kind of data fault, at one site, in each role of a column. `QUORATE_ALL_CASES=1` runs all of them."""

import os
from functools import partial

import numpy as np
import pandas as pd
import pytest
import statsmodels.formula.api as smf

import quorate
from quorate.core.errors import DataError
from quorate.core.release_rules import RULES_OF_0_9
from quorate.runs.recipe.recipe import Recipe
from quorate.statistics.checks.faults import _FAULTS, _LIMITS
from tests.conformance.studies import ways
from tests.conformance.studies.generated import generate, make_rows

pytestmark = pytest.mark.integration
ALL_CASES = bool(os.environ.get("QUORATE_ALL_CASES"))
CRITERIA = {"height": {"min": -5}, "ward": {"not": "day"}}
RECIPES = {
    "cox": {"formula": "Surv(start, stop, y) ~ age + smoker + arm + offset(log(years))", "event": 1},
    "linear": {"formula": "y ~ age + creatinine + arm"},
    "grouped": {"formula": "Surv(start, stop, y) ~ age", "group": "patient"},
}


def replace_some(value, tenths):
    return lambda values, rows: values.mask(np.arange(len(values)) % 10 < tenths, value)


OF_NUMBERS = {
    "larger": lambda values, rows: values * 12,
    "smaller": lambda values, rows: values / 12,
    "far value": replace_some(99999, 1),
    "constant": lambda values, rows: values * 0 + values.max(),
    "missing": replace_some(np.nan, 4),
}
ROLES = [*(("cox", name) for name in ("age", "years", "stop", "height")), ("linear", "y")]
FAULTS = [(recipe, column, kind, change) for recipe, column in ROLES for kind, change in OF_NUMBERS.items()]
FAULTS = [each for each in FAULTS if each[1:3] != ("height", "constant")]  # a criterion may hold for a whole site
FAULTS += [
    ("cox", "start", "far value", replace_some(99999, 1)),
    ("cox", "age", "far value", replace_some(0, 1)),
    ("cox", "age", "range", lambda values, rows: values + 37),
    ("cox", "height", "range", lambda values, rows: values + 60),
    ("linear", "y", "range", lambda values, rows: -values),
    ("cox", "smoker", "codes", lambda values, rows: values + 1),
    ("cox", "y", "codes", lambda values, rows: values + 1),
    ("cox", "arm", "codes", lambda values, rows: values.replace("drug", "verum")),
    ("cox", "arm", "constant", replace_some("drug", 10)),
    ("cox", "y", "constant", replace_some(1, 10)),
    ("cox", "stop", "unit", lambda values, rows: values.astype(str) + " visits"),
    ("cox", "smoker", "frequencies", lambda values, rows: 1 - values),
    ("linear", "age", "direction", lambda values, rows: 120 - values),
    ("cox", "y", "blank outcome", lambda values, rows: values.mask(values == 0)),
    *(("cox", name, "missing", replace_some(np.nan, 4)) for name in ("arm", "y", "ward")),
    *(("cox", name, "selective", lambda values, rows: values.mask(rows.y == 0)) for name in ("age", "stop", "start")),
    ("cox", "smoker", "leak", lambda values, rows: rows.y),
    ("linear", "age", "leak", lambda values, rows: rows.y * 3 + values / 100),
    ("grouped", "patient", "blank groups", replace_some(np.nan, 2)),
    ("grouped", "patient", "overlaps", lambda values, rows: values // 2 * 2),
    ("linear", "patient", "duplicates", None),
]


def plant(recipe, column, kind, change):
    """Return rows in which the last site has a fault."""
    rows = make_rows(0, "linear" if recipe == "linear" else "cox", [300] * 3, has_entry=True)
    rows["height"] = rows.weight + 90
    rows["ward"] = np.where(rows.index % 11 > 1, "east", "day")
    rows["smoker"] *= rows.index % 2
    if recipe != "linear":  # the entry stays before the end
        rows["stop"] = rows.stop * 10 + (100_000 if column == "start" else 2000)
    own = rows[rows.site == 2].copy()
    others = rows[rows.site < 2].copy()
    if change is None:
        return pd.concat([rows, own]).drop(columns="patient")  # whose repeats would stop a site earlier
    own[column] = change(own[column], own)
    if kind == "unit":
        others[column] = others[column].astype(str) + " days"
    return pd.concat([others, own])


def list_findings(way, folder, rows, tables):
    """Return the faults that stop a study, or else the warnings of its checks."""
    try:
        lines = way(folder, rows, tables).regression.warnings
    except (DataError, AssertionError) as error:
        lines = str(error).splitlines()
    return [each.split("; if the data are right")[0].strip() for each in lines if " at site" in each]


def test_every_kind_of_finding_has_a_case():
    tested_apart = {"no outcome", "unmatched", "coded", "site level", "reversed", "left out"}
    assert {kind for _, _, kind, _ in FAULTS} | tested_apart == {*_FAULTS, *_LIMITS}


CHOSEN = FAULTS if ALL_CASES else list({fault[2]: fault for fault in [*FAULTS, *FAULTS[:18:6]]}.values())


@pytest.mark.slow
@pytest.mark.parametrize("fault", CHOSEN, ids=lambda fault: "-".join(fault[:3]))
def test_a_fault_has_the_same_finding_however_the_study_runs(fault, tmp_path):
    recipe, column, kind, _ = fault
    rows = plant(*fault)
    tables = {"task": RECIPES[recipe] | {"rows": CRITERIA}, "study": {"describe": False}}
    found = list_findings(partial(ways.attend, private_defaults=True), tmp_path / "masked", rows, tables)
    kind = "no outcome" if (column, kind) == ("y", "missing") else kind
    start = (_FAULTS | _LIMITS)[kind].split("{where}")[0].format(column=column)
    assert any(each.startswith(f"{start}at site `site-2`") for each in found), found
    assert all("at site `site-2`" in each for each in found)
    if kind != "unit":  # a simulation refuses it when it reads the files
        assert list_findings(ways.simulate, tmp_path / "simulated", rows, tables) == found
    if ALL_CASES or kind == "smaller":
        assert list_findings(partial(ways.attend, site_sums=True), tmp_path / "attended", rows, tables) == found


@pytest.mark.slow
def test_clean_studies_rarely_have_a_finding(tmp_path):
    count = 100 if ALL_CASES else 4
    found = {}
    for seed in range(count):
        random = np.random.default_rng(seed)
        case = generate(1000 + seed, random.integers(25, 400, random.integers(2, 7)).tolist())
        recipe = case.build_recipe(min_cell=1)
        recipe["task"]["rows"] = {"weight": {"min": 55}}
        found[seed] = list_findings(ways.simulate, tmp_path / str(seed), case.rows, recipe)
    warned = {seed: each for seed, each in found.items() if each}
    print(f"{len(warned)} of {count} clean studies have a finding: {warned}")
    assert len(warned) <= count // 20, warned


def draw_weak_effects():
    """Return rows whose twelve predictors tell the outcome together, while none has a clear effect at a site."""
    random = np.random.default_rng(0)
    rows = pd.DataFrame(random.normal(size=(750, 12)).round(2), columns=[f"x{each}" for each in range(12)])
    rows["y"] = (random.logistic(size=750) < 0.3 * rows.sum(axis=1)) * 1
    return rows.assign(site=np.minimum(rows.index // 200, 3))


@pytest.mark.parametrize(
    ("way", "site"), [(ways.simulate, "site-3"), pytest.param(ways.join, "c3", marks=pytest.mark.slow)]
)
def test_a_swapped_outcome_is_found_by_the_whole_model(way, site, tmp_path):
    rows = draw_weak_effects()
    formula = "y ~ " + " + ".join(rows.columns[:12])
    swapped = rows.assign(y=rows.y.where(rows.site < 3, 1 - rows.y))
    study = {"describe": False, "accept": [f"{name}: direction" for name in rows.columns[:12]]}
    with pytest.raises(DataError, match=f"predicts `y` worse than chance at site `{site}`"):
        way(tmp_path / "swapped", swapped, {"task": {"formula": formula}, "study": study})
    study["accept"].append("y: reversed")
    fitted = way(tmp_path / "accepted", swapped, {"task": {"formula": formula}, "study": study}).regression
    expected = smf.logit(formula, swapped).fit(disp=False).params
    assert [each.estimate for each in fitted.coefficients] == pytest.approx(list(expected), abs=1e-6)


def test_a_predictor_with_a_small_count_is_left_out_only_if_that_is_accepted(tmp_path):
    rows = make_rows(0, "logistic", [100] * 3)
    rows["rare"] = np.where(rows.index % 100 == 0, "yes", "no")
    task = {"formula": "y ~ age + rare"}
    with pytest.raises(DataError, match=r'(?s)`rare` would be left out.*accept = \["rare: left out"\]'):
        ways.simulate(tmp_path / "default", rows, {"task": task})
    study = ways.simulate(tmp_path / "accepted", rows, {"task": task, "study": {"accept": ["rare: left out"]}})
    estimates = [each.estimate for each in study.regression.coefficients if each.estimate is not None]
    assert estimates == pytest.approx(list(smf.logit("y ~ age", rows).fit(disp=False).params))


def write_weights(rows, units):
    """Return the rows with weights such as "82.5 kg", in one unit for each site."""
    unit = rows.site.map(dict(enumerate(units)))
    weight = rows.weight / unit.map({"kg": 1, "lb": 0.45359237})
    return rows.assign(weight=weight.astype(str) + " " + unit)


@pytest.mark.integration
@pytest.mark.parametrize("way", [ways.simulate, ways.join])
def test_known_units_are_converted_to_that_of_most_sites(way, tmp_path):
    rows = make_rows(0, "linear", [60] * 3)
    study = way(tmp_path, write_weights(rows, ["lb", "kg", "kg"]), {"task": {"formula": "y ~ weight"}})
    expected = smf.ols("y ~ weight", rows).fit()
    assert [each.estimate for each in study.regression.coefficients] == pytest.approx(list(expected.params))
    predicted = quorate.load(tmp_path / "run").predict([{"weight": "80000 g"}])["prediction"]
    assert predicted == pytest.approx(list(expected.predict(pd.DataFrame({"weight": [80]}))))


@pytest.mark.integration
def test_a_site_with_rules_converts_only_by_its_own_setting(tmp_path):
    rows = make_rows(0, "linear", [60] * 3)
    written = write_weights(rows, ["lb", "kg", "kg"])
    with pytest.raises(AssertionError, match=r'unit = "kg" below \[columns.weight\]'):
        ways.attend(tmp_path, written, {"task": {"formula": "y ~ weight"}})


@pytest.mark.integration
def test_a_site_with_rules_leaves_out_a_code_that_it_must_not_report(tmp_path):
    rows = make_rows(0, "linear", [60] * 3)
    rows.loc[:2, "weight"] = np.nan
    study = ways.attend(tmp_path, rows.fillna(999), {"task": {"formula": "y ~ weight"}})
    expected = smf.ols("y ~ weight", rows).fit().params
    assert [each.estimate for each in study.regression.coefficients] == pytest.approx(list(expected))


@pytest.mark.integration
def test_a_run_of_an_earlier_release_neither_converts_nor_stops(tmp_path, monkeypatch):
    monkeypatch.setattr(Recipe, "rules", property(lambda recipe: RULES_OF_0_9))
    rows = write_weights(make_rows(0, "linear", [60] * 3), ["lb", "kg", "kg"])
    study = ways.simulate(tmp_path, rows, {"task": {"formula": "y ~ weight"}})
    expected = smf.ols("y ~ weight", rows.assign(weight=rows.weight.str[:-3].astype(float))).fit().params
    assert [each.estimate for each in study.regression.coefficients] == pytest.approx(list(expected))
    assert "`weight` has another unit at site `site-0`" in " ".join(study.regression.warnings)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("values", "task", "text"),
    [
        (["remission", "progression"], {}, "by alphabetical order"),
        ([250.0, 250.1], {}, "If they are codes"),
        ([250.0, 250.1, 401.9], {"event": "250.1"}, "`250.0 or 401.9` counts as no event"),
        ([0, 1], {"rows": {"sex": ["female", "mael"]}}, "`sex = mael`, which no or very few rows have"),
    ],
)
@pytest.mark.parametrize("way", [ways.simulate, ways.attend, partial(ways.attend, private_defaults=True)])
def test_a_doubtful_reading_of_the_recipe_is_named(values, task, text, way, tmp_path):
    rows = make_rows(0, "logistic", [120] * 3)
    rows["y"] = np.resize(values, len(rows))
    tables = {"task": {"formula": "y ~ age", **task}}
    if "rows" in task or "codes" in text:
        assert text in " ".join(list_findings(way, tmp_path, rows, tables))
    else:
        study = way(tmp_path, rows, tables)
        assert text in " ".join([*study.regression.warnings, *study.notes])


def test_codes_that_are_one_number_are_not_merged(tmp_path):
    rows = make_rows(0, "logistic", [120])
    rows["code"] = np.resize(["250.1", "250.10", "401.9"], len(rows))
    with pytest.raises(DataError, match="differ only in zeros"):
        ways.simulate(tmp_path, rows, {"task": {"formula": "y ~ C(code)"}})


def test_rows_with_the_same_gaps_are_no_duplicates(tmp_path):
    rows = make_rows(0, "logistic", [200])
    rows.loc[:40, ["age", "weight", "creatinine"]] = np.nan
    study = ways.simulate(tmp_path, rows, {"task": {"formula": "y ~ age + weight + creatinine + arm"}})
    assert "equal another one" not in " ".join(study.regression.warnings)
