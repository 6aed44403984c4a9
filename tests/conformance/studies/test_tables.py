"""The tables of a paper, against pandas, statsmodels and R."""

import os

import numpy as np
import pandas as pd
import pytest
from statsmodels.duration.survfunc import SurvfuncRight, survdiff

import quorate
from quorate.core.errors import RunError
from tests.conformance.studies import ways
from tests.conformance.studies.generated import make_rows

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore::quorate.core.errors.QuorateWarning")]
SIZES = [300, 250, 280]


@pytest.mark.slow
def test_the_cohort_by_a_column_outside_the_model_has_counts_quartiles_and_exclusions(tmp_path):
    rows = make_rows(0, "logistic", SIZES, missing=0.08)
    task = {"target": "y", "predictors": ["creatinine", "smoker"], "rows": {"age": {"min": 45}, "stage": [2, 3]}}
    tables = {"task": task, "study": {"describe_by": "arm", "medians": True, "unadjusted": True}}
    study = ways.simulate(tmp_path, rows, tables, has_report=True)
    assert [each.term for each in study.regression.coefficients] == ["(intercept)", "creatinine", "smoker"]
    assert [each.rows for each in study.exclusions] == [sum(rows.age < 45), sum((rows.age >= 45) & (rows.stage > 3))]
    table = pd.read_csv(tmp_path / "run" / "cohort_by_group.csv")
    for arm, own in rows.query("age >= 45 and stage <= 3").groupby("arm"):
        cells = table[table.group == arm].set_index(["variable", "kind"])
        assert cells["count"]["smoker", "category"] == own.smoker.sum()
        assert cells["mean"]["creatinine", "mean"] == pytest.approx(own.creatinine.mean())
        quartiles = cells.loc["creatinine", "mean"][["lower_quartile", "median", "upper_quartile"]]
        assert list(quartiles) == pytest.approx(list(own.creatinine.quantile([0.25, 0.5, 0.75])))
    page = (tmp_path / "run" / "report.html").read_text()
    for text in ("Characteristics by arm", "median (quartiles)", "age at least 45", "Unadjusted and adjusted"):
        assert text in page


def test_small_counts_of_groups_and_criteria_are_withheld(tmp_path):
    rows = make_rows(0, "logistic", SIZES)
    rows.loc[rows.index[rows.arm == "drug"], ["smoker", "sex"]] = 0, "male"
    rows.loc[rows.query("arm == 'drug' and stage == 2").index[-3:], ["smoker", "sex"]] = 1, "female"
    rows.loc[0, "age"] = 10
    task = {"formula": "y ~ smoker + sex", "rows": {"age": {"min": 18}, "stage": [2, 3]}}
    study = ways.simulate(tmp_path, rows, {"task": task, "study": {"describe_by": "arm"}})
    assert [each.rows for each in study.exclusions] == [None, None]
    for row in study.cohort.by_group.rows[1:]:
        assert [cell.mean if row.kind == "mean" else cell.count for cell in row.cells[1:]] == [None, None], row


def test_one_missing_arm_removes_no_curve(tmp_path):
    rows = make_rows(0, "cox", SIZES, missing=0.08)
    rows.loc[0, "arm"] = None
    tables = {"task": {"formula": "Surv(stop, y) ~ arm + creatinine"}, "study": {"curves_by": "arm"}}
    assert [len(each.times) > 5 for each in ways.simulate(tmp_path, rows, tables).survival] == [True] * 3


def test_start_stop_rows_have_the_tests_risks_and_curves_of_the_pooled_rows(tmp_path):
    rows = make_rows(0, "cox", [400], repeats=2, has_entry=True)
    task = {"formula": "Surv(start, stop, y) ~ age + C(stage)", "group": "patient"}
    tables = {"task": task, "study": {"risk_at": [365, 5000], "times": [200, 400, 600]}}
    study = ways.simulate(tmp_path, rows, tables, has_report=True)
    # R's survival 3.5: coxph(..., cluster = patient), cox.zph(transform = "identity"), survfit(conf.type = "log-log")
    trends = [each.statistic for each in study.regression.tests if each.test == "proportional hazards"]
    assert trends == pytest.approx([2.82637514, 0.190837425, 2.91996246])
    assert study.validations[0].pooled.measures["concordance"].value == pytest.approx(0.602458986)
    assert study.regression.risk_profile == {"age": 57, "stage": "2"}
    (risk,) = study.regression.risks
    assert [risk.risk.value, risk.risk.lower, risk.risk.upper] == pytest.approx([0.519607964, 0.451808391, 0.591053257])
    assert "There is no risk at 5000" in study.regression.warnings[-1]
    predicted = quorate.load(tmp_path / "run").predict([{"age": 57, "stage": 2}])
    assert predicted["risk_365"][0] == pytest.approx(risk.risk.value)
    assert np.isnan(predicted["risk_5000"][0])

    expected = SurvfuncRight(rows.stop, rows.y, entry=rows.start + 0.5)
    places = np.searchsorted(expected.surv_times, [200, 400, 600], side="right") - 1
    assert [each.value for each in study.survival[0].survival[1:]] == pytest.approx(expected.surv_prob[places])


@pytest.mark.slow
def test_approximate_results_are_as_close_as_the_manual_says(tmp_path):
    errors = {"quartiles, in interquartile ranges": [], "risks": [], "curves with entry times": []}
    for seed in range(20 if os.environ.get("QUORATE_ALL_CASES") else 1):
        rows = make_rows(seed, "cox", [150] * 3, has_entry=True)
        rows[["start", "stop"]] += np.random.default_rng(seed).random((len(rows), 2))
        study = {"medians": ["weight"], "risk_at": [90, 250, 500]}
        task = {"formula": "Surv(start, stop, y) ~ weight + arm"}
        tables = {"task": task, "program": {"risk_from": 90}, "study": study}
        exact = ways.simulate(tmp_path / f"exact-{seed}", rows, tables)
        coarse = ways.attend(tmp_path / f"coarse-{seed}", rows, tables)
        of_quartiles, of_risks, of_curves = errors.values()

        cells = next(row.cells for row in coarse.cohort.rows if row.variable == "weight")
        for cell, own in zip(cells, (rows, rows[rows.y == 0], rows[rows.y == 1]), strict=False):
            quartiles = np.quantile(own.weight, [0.25, 0.5, 0.75])
            of_quartiles += list(np.abs(cell.quartiles - quartiles) / np.ptp(quartiles))
        profile = quorate.load(tmp_path / f"exact-{seed}" / "run").predict([coarse.regression.risk_profile])
        of_risks += [abs(each.risk.value - profile[f"risk_{each.time:g}"][0]) for each in coarse.regression.risks]
        pooled = SurvfuncRight(rows.stop, rows.y, entry=rows.start)
        curve = exact.survival[0]
        expected = np.append(1, pooled.surv_prob)[np.searchsorted(pooled.surv_times, curve.times, side="right")]
        of_curves += list(np.abs([each.value for each in curve.survival] - expected))
    print({name: f"mean {np.mean(each):.2g}, largest {max(each):.2g}" for name, each in errors.items()})
    np.testing.assert_array_less([max(each) for each in errors.values()], [1e-6, 0.03, 0.03])


def test_a_single_time_has_the_estimate_of_the_whole_curve(tmp_path):
    rows = make_rows(0, "cox", SIZES)
    tables = {"task": {"formula": "Surv(stop, y) ~ arm"}, "study": {"times": [800]}}
    (curve,) = ways.simulate(tmp_path, rows, tables).survival
    expected = SurvfuncRight(rows.stop, rows.y)
    assert (curve.times, curve.at_risk) == ((0, 800), (len(rows), sum(rows.stop > 800)))
    assert curve.survival[1].value == pytest.approx(expected.surv_prob[expected.surv_times <= 800][-1], abs=0.003)


def test_risks_with_late_entry_count_from_a_time_that_the_recipe_names(tmp_path):
    rows = make_rows(0, "cox", SIZES, has_entry=True)
    rows.loc[rows.site == 1, ["start", "stop"]] += 300
    tables = {"task": {"formula": "Surv(start, stop, y) ~ arm"}, "study": {"risk_at": [400, 600]}}
    with pytest.raises(RunError, match="risk_from = "):
        ways.simulate(tmp_path / "refused", rows, tables)
    regression = ways.simulate(tmp_path, rows, tables | {"program": {"risk_from": 400}}).regression
    rows["weight"] = np.exp(regression.coefficients[0].estimate * (rows.arm == "drug"))
    hazard = 0.0
    for _, own in rows.groupby("site"):
        for time in own.query("y == 1 and 400 < stop <= 600").stop:
            hazard += len(own) / len(rows) / own.weight[(own.start < time) & (time <= own.stop)].sum()
    assert {each.time for each in regression.risks} == {600}
    assert regression.risks[0].risk.value == pytest.approx(-np.expm1(-hazard), abs=0.001)


def test_the_cohort_of_a_trained_model_has_the_log_rank_test_of_all_follow_up(tmp_path):
    rows = make_rows(0, "cox", SIZES)
    tables = {
        "task": {"target": "y", "time": "stop", "predictors": ["arm"]},
        "program": {"name": "synchronous_sgd", "steps": 2},
        "study": {"describe": True, "times": [30], "curves_by": "arm"},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "diagnosis": {"trials": 0.0},
    }
    expected, _ = survdiff(rows.stop, rows.y, rows.arm, strata=rows.site)
    assert f"chi-square {expected:.2f} " in ways.simulate(tmp_path, rows, tables).survival[0].note
