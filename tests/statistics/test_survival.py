import numpy as np
import pytest

from benchmarks.support.simulated_cohorts import TRIAL, draw_rows, estimate
from quorate.core.errors import RecipeError
from quorate.core.settings import StudySettings
from quorate.statistics.cohort import build_statistics
from quorate.tasks.records import Schema


@pytest.mark.integration
def test_curves_and_the_log_rank_test_equal_statsmodels_where_times_lie_on_the_grid():
    from statsmodels.duration.survfunc import SurvfuncRight, survdiff

    time, died, arm = draw_rows(300)
    time = np.ceil(time)
    curves = estimate(time, died, arm, min_cell=1, curves_by="Arm")
    assert [each.label for each in curves] == ["all", "a", "b"]
    for curve, chosen in zip(curves, (arm >= 0, arm == 0, arm == 1), strict=True):
        expected = SurvfuncRight(time[chosen], died[chosen])
        found = [curve.survival[curve.times.index(each)] for each in expected.surv_times]
        survival = expected.surv_prob
        width = 1.959964 * expected.surv_prob_se / (survival * -np.log(survival))
        assert [each.value for each in found] == pytest.approx(survival)
        assert [each.lower for each in found] == pytest.approx(np.exp(-np.exp(np.log(-np.log(survival)) + width)))
        assert [each.upper for each in found] == pytest.approx(np.exp(-np.exp(np.log(-np.log(survival)) - width)))
        assert curve.at_risk == tuple((time[chosen] > each).sum() for each in curve.times)
    chi_square, p_value = survdiff(time, died, arm, strata=np.arange(300) % 3)  # the sites
    assert (
        f"chi-square {chi_square:.2f} (1 df), p {'< 0.001' if p_value < 0.001 else f'= {p_value:.2g}'}."
        in curves[0].note
    )


@pytest.mark.parametrize("seed", range(4))
def test_steps_and_numbers_at_risk_rest_on_no_small_count_and_stay_close(seed):
    time, died, arm = draw_rows(300, seed)
    curves = estimate(time, died, arm, curves_by="arm")
    for curve, chosen in zip(curves, (arm >= 0, arm == 0, arm == 1), strict=True):
        counted = [each for each, count in zip(curve.times, curve.at_risk, strict=True) if count is not None]
        assert len(counted) > 1
        assert len(curve.times) > 3
        assert [each for each in curve.at_risk if each is not None] == [(time[chosen] > t).sum() for t in counted]
        for group in set(arm[chosen]):  # also as differences between curves
            for times, status in ((curve.times, died), (counted, ~died)):
                counts = np.bincount(np.searchsorted(times, time[status & (arm == group)]))
                assert not ((counts > 0) & (counts < 5)).any()
        order = np.argsort(time[chosen])
        exact = np.cumprod(1 - died[chosen][order] / np.arange(len(order), 0, -1))
        expected = np.r_[1, exact][np.searchsorted(time[chosen][order], curve.times, "right")]
        assert [each.value for each in curve.survival] == pytest.approx(expected, abs=0.03)


@pytest.mark.integration
@pytest.mark.parametrize("seed", range(3))
def test_all_groups_have_their_numbers_at_risk_at_round_times(seed):
    time, died, arm = draw_rows(600, seed)
    for curve, chosen in zip(estimate(time, died, arm, curves_by="arm"), (arm >= 0, arm == 0, arm == 1), strict=True):
        at_risk = dict(zip(curve.times, curve.at_risk, strict=True))
        assert [at_risk.get(each) for each in (10, 20, 30)] == [(time[chosen] > each).sum() for each in (10, 20, 30)]


@pytest.mark.integration
@pytest.mark.parametrize("other_time", [5.0, np.nan])
def test_a_curve_does_not_depend_on_how_many_of_the_last_rows_are_censored_if_they_are_few(other_time):
    time = np.r_[np.arange(1.0, 41), np.full(12, 50)]
    curves = []
    for censored in (1, 3):
        died, times = np.arange(52) < 52 - censored, time.copy()
        times[-1] = other_time
        (curve,) = estimate(times, died, np.zeros(52))
        curves.append((curve.times, curve.survival))
        assert "number of events is withheld" in curve.note
    assert curves[0] == curves[1]
    assert len(curves[0][0]) > 6


def test_a_group_whose_size_is_withheld_has_no_curve():
    time, died, arm = draw_rows(200)
    everyone, *groups = estimate(time, died, np.r_[np.nan, arm[1:]], curves_by="arm", times=(5, 10, 20))
    assert everyone.times == (0, 5, 10, 20)
    assert sorted("is withheld in the cohort's table" in each.note for each in groups) == [False, True]


@pytest.mark.parametrize(
    ("schema", "settings", "problem"),
    [
        (TRIAL, {"times": (3, 2)}, "ascending"),
        (TRIAL, {"times": (-1, 2)}, "ascending"),
        (TRIAL, {"times": (1, np.inf)}, "ascending"),
        (TRIAL, {"times": (np.nan,)}, "ascending"),
        (TRIAL, {"curves_by": "arm", "describe": False}, "turns off"),
        (TRIAL, {"curves_by": "arms"}, "none of the task's predictors"),
        (TRIAL, {"curves_by": "age"}, "holds numbers"),
        (Schema(TRIAL.predictors, TRIAL.target, 1), {"curves_by": "arm"}, "need a column of times"),
    ],
)
def test_settings_that_do_not_fit_are_refused(schema, settings, problem):
    with pytest.raises(RecipeError, match=problem):
        build_statistics(schema, StudySettings(**settings), 3)
