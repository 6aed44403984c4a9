"""What the views hand out, and the gate's verdict just below and at each limit."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import quorate.statistics
from quorate.federated.statistics.messages import Reason
from quorate.sites.disclosure.requests.content_rules import find_support, judge_support
from quorate.sites.home.rules import Rules
from quorate.statistics import Disclosure
from quorate.statistics.base import Renamed
from quorate.statistics.disclosure.answers.support import Support
from quorate.statistics.inputs.design import RegressionSettings, build_design
from quorate.statistics.inputs.models import Models
from quorate.statistics.log_rank import LogRankSums
from quorate.statistics.regression.proportional_hazards import TimeTrends
from quorate.statistics.regression.site_sums import Moments, NewtonSums
from quorate.tasks.people.identities import identify_records
from quorate.tasks.records import Variable
from tests.disclosure.poisson_site import AT_ZERO, COUNTS, LIMITS, POISSON, make_site
from tests.sites.disclosure.federation import Federation, format_recipe

DEATHS = replace(COUNTS, target=Variable("died", ("no", "yes")), event=1)


def count_fewest(statistic, site, arguments=AT_ZERO):
    return min(find_support(statistic.compute(site, arguments)).people)


@pytest.mark.parametrize(
    ("support", "reason"),
    [
        (None, Reason.UNCHECKED),
        (Support([0, 5]), None),
        (Support([4, 50]), Reason.MIN_CELL),
        (Support(sums_by_term=True), Reason.UNSCREENED),
        (Support((), True, make_site(9)), Reason.MIN_PEOPLE),
        (Support((), True, make_site(10)), None),
        (Support((), True, make_site(11), terms=4), Reason.ROWS_PER_TERM),
        (Support((), True, make_site(12), terms=4), None),
    ],
)
def test_verdict_below_and_at_each_limit(support, reason):
    assert judge_support(support, Rules(tasks=("table",))) == reason


def test_only_an_unchanged_answer_from_a_listed_view_has_support():
    site = make_site()
    answer = Renamed(LogRankSums(DEATHS, 0), "again.").compute(site, {})
    assert find_support(answer).sums_by_term
    assert find_support(answer._replace(own={"rows": site.train.values})) is None
    assert find_support(LogRankSums(DEATHS, 0, is_screened=False).compute(site, {})) is None


def test_no_statistic_vouches_for_itself():
    folder = Path(quorate.statistics.__file__).parent
    for path in set(folder.rglob("*.py")) - set((folder / "disclosure").rglob("*.py")):
        text = path.read_text()
        assert not any(name in text for name in ("attach_support", "GatedAnswer", "Support(")), path


@pytest.mark.parametrize("heavy", [4, 5])
def test_hessian_rests_on_the_people_who_have_its_weight(heavy):
    site = make_site()
    site.train.time[:heavy] = 1e9
    assert count_fewest(NewtonSums(POISSON, Models()), site) == heavy


def test_hessian_of_a_category_rests_on_its_one_person_with_weight():
    site = make_site()
    site.train.time[3::2] = 1e-9
    assert count_fewest(NewtonSums(POISSON, Models()), site) == 1


@pytest.mark.parametrize(("time", "is_dominant"), [(43, False), (44, True)])  # 0.95 of the squares at 43.4
def test_time_trends_rest_on_one_late_event(time, is_dominant):
    site = make_site()
    site.train.time[0] = time
    statistic = TimeTrends(build_design(DEATHS, RegressionSettings(), 3))
    assert (count_fewest(statistic, site, {"coefficients": np.zeros(3)}) == 1) == is_dominant


@pytest.mark.parametrize(("rows", "is_dominant"), [(35, False), (36, True)])
def test_robust_errors_rest_on_one_person_with_many_rows(rows, is_dominant):
    site = make_site()
    site.train.person[:rows] = 0
    design = build_design(replace(COUNTS, has_groups=True), RegressionSettings(), 3)
    assert (count_fewest(NewtonSums(design, Models()), site) == 1) == is_dominant


@pytest.mark.parametrize(("limits", "pearson"), [(LIMITS, 10), (Disclosure(), 1e6)])
def test_tiny_exposure_does_not_magnify_a_residual_at_a_site_with_rules(limits, pearson):
    site = replace(make_site(), disclosure=limits)
    site.train.time[0] = 1e-6
    assert NewtonSums(POISSON, Models()).compute(site, AT_ZERO).summed["pearson"] == pytest.approx(pearson, rel=1e-4)


def test_first_step_does_not_depend_on_one_extreme_exposure():
    site = make_site()
    usual = Moments(POISSON, Models()).compute(site, {}).summed["start"]
    site.train.time[0] = 1e-6
    np.testing.assert_array_equal(Moments(POISSON, Models()).compute(site, {}).summed["start"], usual)


@pytest.mark.parametrize(("rows_per_person", "reported"), [(1, 5), (8, 0)])
def test_missing_values_of_one_person_are_not_reported(rows_per_person, reported):
    site = make_site()
    site.train.values[:8] = np.nan
    site = replace(site, train=identify_records(site.train, np.arange(100) // rows_per_person))
    summed = Moments(POISSON, Models()).compute(site, {}).summed
    assert (summed["missing"][0], summed["counts"][0]) == (reported, 92 + reported)


@pytest.mark.parametrize(("center", "people"), [(1e7, []), (1e17, [1])])
def test_center_that_rounds_a_column_to_steps_is_refused(center, people):
    site = make_site()
    site.train.values[:, 0] = np.arange(100)
    design = build_design(replace(DEATHS, predictors=(Variable("age", center=center),)), RegressionSettings(), 3)
    assert find_support(Moments(design, Models()).compute(site, {})).people == people


def draw_visits(site):
    chance = np.random.default_rng(site)
    return [
        {"id": f"P{site}{person:03}", "job": ("clerk", "nurse")[person % 2], "stay": person % 7, **draw}
        for person in range(70)
        for draw in ({"lab": round(chance.normal(100, 15), 1), "y": round(chance.normal(), 2)} for _ in range(8))
    ]


@pytest.mark.slow
@pytest.mark.parametrize("rows", [{}, {"stay": {"min": 1}}], ids=["all rows", "a filter that leaves her out"])
def test_group_counts_as_a_person_and_a_blank_one_as_nobody(tmp_path, rows):
    tables = [draw_visits(site) for site in range(3)]
    for row in tables[0][:8]:
        row["lab"] = 9876.5
    for table in tables:
        for row in table[8:16]:
            row["job"] = "pilot"
        table[8]["id"] = table[9]["id"] = None
    task = {"target": "y", "predictors": ["job", "lab"], "group": "id", "rows": rows}
    task["categories"] = {"job": ["clerk", "nurse", "pilot"]}
    federation = Federation(tmp_path, tables)
    outcome = federation.run_with_true_values(format_recipe(task, {"name": "regression"}))
    assert outcome.state == "finished", outcome.why
    assert federation.places[0].site.trainings()[0].approved_overlaps
    estimated = [each.term for each in outcome.study.regression.coefficients if each.estimate is not None]
    assert len(estimated) == 3, estimated  # the intercept, one job, and the approved `lab`
