"""At sites with rules, risks are close to those of the pooled rows, and don't jump on anybody's day."""

from dataclasses import replace

import numpy as np
import pytest

from benchmarks.support.simulated_cohorts import draw_rows
from quorate.statistics.disclosure.answers.exits import Grid
from quorate.statistics.grid_counts import search_grid
from quorate.statistics.regression.absolute_risk import BaselineBounds, bound_risks
from quorate.statistics.regression.fit import fit_regression
from quorate.statistics.regression.plan import plan_regression
from tests.statistics.trials import RULES, Trial


def ask_first_site(trial, times, coefficient=0.0):
    grid = Grid(trial.schema, None)
    design = plan_regression(trial.schema, {}, trial.study, 3).design
    _, proof = trial.run(search_grid(grid, 5))
    return BaselineBounds(design, times, grid).compute(
        trial.sites[0], {"coefficients": np.full(design.width, coefficient), **proof}
    )


@pytest.mark.integration
@pytest.mark.parametrize("way", ["sealed", "open"])
def test_no_sum_changes_on_the_day_of_a_death_or_of_a_last_contact(way):
    time = np.arange(1, 91) * 10 + 3
    days = np.ravel([time - 0.5, time + 0.5], "F")
    answer = ask_first_site(Trial(time, np.arange(90) % 4 > 0, way=way), tuple(days))
    assert 0 < answer.summed["ended"].sum() < len(days)
    for sums in (answer.summed["hazard"], answer.summed["ended"], answer.own["hazard"]):
        np.testing.assert_array_equal(sums[..., ::2], sums[..., 1::2])


@pytest.mark.integration
@pytest.mark.parametrize(("early", "has_ended"), [(4, 1), (5, 0)])
def test_an_event_with_few_people_at_risk_ends_the_follow_up(early, has_ended):
    time = np.r_[5, np.arange(100, 189)]
    entry = np.where(np.arange(90) < 3 * early, 0, 10)
    summed = ask_first_site(Trial(time, time > 0, entry=entry), (150,)).summed
    assert summed["ended"] == has_ended
    assert summed["slope"].any() != has_ended


@pytest.mark.integration
@pytest.mark.parametrize(("coefficient", "is_withheld"), [(1.0, False), (8.0, True)])
def test_a_late_risk_set_must_not_be_one_persons_by_its_weights(coefficient, is_withheld):
    time = np.arange(1, 91) * 10
    trial = Trial(time, time > 0, rules=replace(RULES, max_leverage=0.95))
    rows = trial.sites[0].train
    rows.values[:, 0] = (rows.time < 300) | (rows.time == rows.time.max())
    assert (1 in ask_first_site(trial, (550,), coefficient).count_support().people) == is_withheld


@pytest.mark.integration
@pytest.mark.parametrize("size", [120, pytest.param(900, marks=pytest.mark.integration)])
def test_risks_and_predictions_are_close_to_breslows_or_withheld(size):
    time, died, _ = draw_rows(size)
    trial = Trial(time, died)
    times = tuple(sorted((0.01, 12, 60, *np.arange(1.1, 40))))
    plan = plan_regression(trial.schema, {}, trial.study, 3)
    grid = Grid(trial.schema, None)
    trial.statistics += [*plan.build_statistics(), BaselineBounds(plan.design, times, grid)]
    fit = trial.run(fit_regression(replace(plan.design, recoding=trial.recoding), plan.models))
    found = trial.run(bound_risks(fit, times, 5, grid))

    relative = np.exp(plan.design.build_matrix(trial.rows, 0) @ fit.model.coefficients)
    site = np.arange(size) % 3
    steps = died / (((time >= time[:, None]) & (site == site[:, None])) @ relative) / 3
    hazards = {each: steps[time <= each].sum() for each in times}
    errors = {
        each.time: abs(each.risk.value + np.expm1(-hazards[each.time] * relative[0]))
        for each in found.risks
        if each.site is None
    }
    assert errors[12] < 1e-9
    assert max(errors.values()) <= 0.03
    assert len(errors) >= size / 30
    for each, baseline in zip(times, found.baseline, strict=True):
        assert (each in errors) != (f"There is no risk at {each:g}:" in " ".join(found.warnings))
        if baseline:
            factors = np.geomspace(0.01, 100)
            assert np.exp(-baseline * factors) == pytest.approx(np.exp(-hazards[each] * factors), abs=0.03)
