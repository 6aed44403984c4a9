"""The screening of a plan's whole design, of all its outcomes, and of its subgroups."""

from dataclasses import replace

import numpy as np
import pytest

from quorate.core.errors import DataError, Forbidden
from quorate.core.settings import StudySettings
from quorate.sites.disclosure.overlaps.plans import describe_coding
from quorate.statistics.inputs.recoding import Recoding
from quorate.statistics.screening.notes import list_changes, list_lost_groups
from tests.statistics.screening.planned_wards import SCHEMA, screen_in_plan
from tests.statistics.screening.wards import JOBS, PILOT, ROWS, RULES, Wards

OLD = "I(age >= 60)"


@pytest.mark.integration
def test_thresholds_of_two_models_cannot_differ_by_one_person():
    wards = Wards()
    wards.age[0] = 60.0
    with pytest.raises(DataError, match="age"):
        screen_in_plan(wards, f"died ~ {OLD}", terms=["job + dose", OLD, "I(age > 60)"])


@pytest.mark.integration
@pytest.mark.parametrize("people", [4, 5])
def test_category_that_is_rare_with_another_outcome_is_merged_in_each_model(people):
    wards = Wards()
    relapsed = np.arange(ROWS) % 2 * (wards.job != PILOT)
    relapsed[np.flatnonzero(wards.job == PILOT)[:people]] = 1
    recoding = screen_in_plan(wards, "died ~ age", relapsed=relapsed)
    assert (len(recoding.list_kept(1)) == len(JOBS)) == (people == 5)


@pytest.mark.parametrize(("people", "is_inverted"), [(0, False), (2, False), (2, True)])
def test_outcomes_that_hardly_differ_are_refused_like_equal_ones(people, is_inverted):
    wards = Wards()
    relapsed = wards.died != ((np.arange(ROWS) < people) ^ is_inverted)
    with pytest.raises(DataError, match="hardly differ"):
        screen_in_plan(wards, "died ~ age", relapsed=relapsed)


@pytest.mark.integration
@pytest.mark.parametrize("people", [0, 1, 4])
def test_subgroup_is_refused_if_its_complement_has_an_empty_or_small_category(people):
    wards = Wards()
    wards.job[np.flatnonzero((wards.job == PILOT) & (wards.age < 60))[people:]] = 0
    with pytest.raises(DataError, match="have a value of `job`"):
        screen_in_plan(wards, "died ~ job", {OLD: True}, subgroups=[OLD])


@pytest.mark.integration
def test_subgroup_has_its_own_rows_and_no_answer_without_a_proof():
    wards = Wards()
    screen_in_plan(wards, "died ~ dose", {OLD: False}, subgroups=[OLD])
    assert wards.summarize().rows == (wards.age < 60).sum()
    wards.screening = replace(wards.screening, proof=(0.0,) * len(wards.screening.proof))
    with pytest.raises(Forbidden):
        wards.fit()


@pytest.mark.integration
def test_thresholds_of_two_models_cannot_differ_by_one_person_of_a_subgroup():
    wards = Wards()
    between = (wards.dose > 4.5) & (wards.dose <= 5.5)
    wards.dose[np.flatnonzero(between & (wards.age >= 60))[1:]] += 1
    plan = {"terms": "job + I(dose > 4.5) + I(dose > 5.5)", "subgroups": [OLD]}
    with pytest.raises(DataError, match="in a subgroup"):
        screen_in_plan(wards, "died ~ I(dose > 4.5)", {OLD: True}, **plan)


@pytest.mark.integration
def test_two_subgroups_cannot_differ_by_one_person_of_a_category():
    wards = Wards()
    pilots = np.flatnonzero(wards.job == PILOT)
    is_high = (wards.age[pilots] >= 60) ^ (pilots == pilots[0])
    wards.dose[pilots] = 5 + np.where(is_high, 1, -1) * np.abs(wards.dose[pilots] - 5)
    with pytest.raises(DataError, match="other subgroups"):
        screen_in_plan(wards, "died ~ job", {OLD: True}, subgroups=[OLD, "I(dose >= 5)"])


def test_coding_tells_apart_merges_and_drops_but_not_outputs():
    first = Recoding.begin(SCHEMA, RULES)
    recodings = [
        first,
        first.merge(1, PILOT, 0),
        first.merge(1, PILOT, 1),
        first.merge(1, 4, 0),
        first.drop(2),
    ]
    assert len({repr(describe_coding(SCHEMA, each)) for each in recodings}) == len(recodings)
    assert describe_coding(SCHEMA, replace(first, has_folds=False)) == describe_coding(SCHEMA, first)


@pytest.mark.integration
def test_value_that_is_extreme_only_in_a_subgroup_is_explained():
    wards = Wards()
    is_old = wards.age >= 60
    wards.dose[is_old] = 5 + (wards.dose[is_old] - 5) / 100
    wards.dose[np.flatnonzero(is_old)[0]] = 7
    with pytest.raises(DataError, match=r"extreme value of one of .*`dose`"):
        screen_in_plan(wards, "died ~ age", {OLD: True}, subgroups=[OLD])


def test_dropped_column_names_the_plan_and_the_lost_curves():
    wards = Wards()
    recoding = screen_in_plan(wards, "died ~ job").drop(1)
    (change,) = list_changes(wards.scope.schema, recoding, {1: ["it is rare"]})
    assert "in [plan]" in change
    (lost,) = list_lost_groups(SCHEMA, StudySettings(curves_by="job"), recoding)
    assert "no curves" in lost
