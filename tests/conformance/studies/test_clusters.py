"""Rows that are not independent: a study allows for that, withholds what does not hold, or stops."""

from functools import partial

import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm
import statsmodels.formula.api as smf

from quorate.core.errors import DataError, RecipeError
from tests.conformance.studies import ways
from tests.conformance.studies.generated import make_rows

pytestmark = pytest.mark.integration
CURVES = {"curves_by": "arm", "min_cell": 1}


def draw_trial(sites, clinics=12):
    """Return a trial that assigns whole clinics to an arm."""
    random = np.random.default_rng(0)
    clinic = np.repeat(np.arange(clinics), 40)
    y = 20 + random.normal(size=clinics)[clinic] + random.normal(size=len(clinic))
    dose = random.normal(size=len(clinic))
    return pd.DataFrame({"site": clinic * sites // clinics, "clinic": clinic, "arm": clinic % 2, "dose": dose, "y": y})


def fit(folder, rows, formula="y ~ arm + dose", way=ways.simulate, program=(), **task):
    tables = {"task": {"formula": formula, **task}, "program": dict(program)}
    return way(folder, rows, tables | {"study": {"describe": False, "min_cell": 1}}).regression


@pytest.mark.parametrize(
    ("sites", "text"), [(3, "varies mainly from one `clinic` to another"), (12, "has a single value at each site")]
)
def test_a_predictor_of_whole_clinics_needs_them_as_the_group(sites, text, tmp_path):
    rows = draw_trial(sites)
    with pytest.raises(DataError, match=text):
        fit(tmp_path / "default", rows)
    arm = fit(tmp_path / "grouped", rows, group="clinic").coefficients[1]
    whole = smf.ols("y ~ arm + dose", rows).fit().params["arm"]
    without = [smf.ols("y ~ arm + dose", rows[rows.clinic != each]).fit().params["arm"] for each in range(12)]
    assert arm.std_error == pytest.approx(np.sqrt(11 / 12 * np.square(np.subtract(without, whole)).sum()))


def test_adjacent_rows_with_similar_outcomes_are_a_cluster_under_any_name(tmp_path):
    rows = draw_trial(3).rename(columns={"clinic": "batch"})
    with pytest.raises(DataError, match='write group = "batch"'):
        fit(tmp_path / "adjacent", rows)
    fit(tmp_path / "people", rows.rename(columns={"batch": "patient_id"}))  # which become the group by themselves
    unrelated = rows.assign(y=np.random.default_rng(1).normal(size=len(rows)))
    fit(tmp_path / "unrelated", unrelated)
    age = np.random.default_rng(2).integers(20, 80, len(rows))  # of which the predictor is a coarser form
    fit(tmp_path / "finer", unrelated.assign(age=age, arm=(age > 50) * 1, y=unrelated.y + age / 10))


def test_one_persons_far_value_in_several_rows_is_no_code_for_a_missing_one(tmp_path):
    rows = draw_trial(3, clinics=120).groupby("clinic").head(6).rename(columns={"clinic": "patient_id"})
    trait = np.random.default_rng(0).uniform(1, 2, 120).round(2)
    trait[7] = 4.37
    fit(tmp_path / "one", rows.assign(dose=trait[rows.patient_id]))
    trait[:6] = 4.37
    with pytest.raises(DataError, match="`dose` has a value far from the others"):
        fit(tmp_path / "six", rows.assign(dose=trait[rows.patient_id]))


def test_clinics_stop_nothing_if_predictors_vary_within_them_or_rows_are_declared_independent(tmp_path):
    rows = draw_trial(3)
    fit(tmp_path / "within", rows, "y ~ dose")
    fit(tmp_path / "declared", rows, independent_rows=True)
    fit(tmp_path / "effects", draw_trial(6, 6), program={"site_effects": True})


@pytest.mark.slow
@pytest.mark.parametrize("arms", [[0, 1], ["usual", "new"]])
@pytest.mark.parametrize("way", [ways.simulate, partial(ways.attend, private_defaults=True)])
def test_a_predictor_of_whole_sites_is_found_however_the_study_runs(way, arms, tmp_path):
    rows = draw_trial(6, 6).drop(columns="clinic")
    rows["arm"] = np.array(arms)[rows.arm]
    with pytest.raises((DataError, AssertionError), match="`arm` has a single value at each site"):
        way(tmp_path, rows, {"task": {"formula": "y ~ arm + dose"}, "study": {"describe": False}})


def test_copies_of_each_row_change_no_log_rank_test_and_remove_the_intervals_of_curves(tmp_path):
    rows = make_rows(0, "cox", [150]).assign(stop=np.random.default_rng(0).permutation(150) + 1)
    tables = {"task": {"formula": "Surv(stop, y) ~ arm", "group": "patient"}, "program": {"from_time_zero": True}}
    tables["study"] = CURVES | {"accept": ["duplicates"]}
    single = ways.simulate(tmp_path / "single", rows, tables)
    copied = ways.simulate(tmp_path / "copied", pd.concat([rows] * 3), tables, has_report=True)

    model = sm.PHReg(rows.stop, (rows[["arm"]] == "drug") * 1.0, rows.y)
    scores = np.nan_to_num(model.score_residuals(np.zeros(1)))
    expected = model.score(np.zeros(1))[0] ** 2 / np.square(scores).sum() * 149 / 150
    assert copied.regression.tests[-1].statistic == pytest.approx(expected)
    assert all(curve.survival[3].lower is not None for curve in single.survival)
    assert all(each.lower is None for curve in copied.survival for each in curve.survival)
    assert "There are no intervals" in " ".join(copied.notes)


def test_successive_periods_keep_the_intervals_of_curves_unless_events_recur(tmp_path):
    rows = make_rows(0, "cox", [200], repeats=2, has_entry=True)
    tables = {"task": {"formula": "Surv(start, stop, y) ~ arm", "group": "patient"}, "study": CURVES}
    recurring = ways.simulate(tmp_path / "recurring", rows, tables)
    single = ways.simulate(tmp_path / "single", rows.assign(y=rows.y * rows.patient.duplicated()), tables)
    assert not any(each.lower for each in recurring.survival[0].survival)
    assert any(each.lower for each in single.survival[0].survival)


def test_the_alphabet_does_not_tell_events_from_censorings(tmp_path):
    rows = make_rows(0, "cox", [100])
    rows["y"] = np.array(["remission", "progression"])[rows.y]
    with pytest.raises(RecipeError, match="nothing says which one is the event"):
        fit(tmp_path / "default", rows, "Surv(stop, y) ~ arm")
    fit(tmp_path / "named", rows, "Surv(stop, y) ~ arm", event="progression")
