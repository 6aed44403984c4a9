"""At a site with rules, no weekday, time, ramp or tail rests on a few people."""

import numpy as np
import pytest

from quorate.sites.disclosure.training.input_columns import Rows, coarsen_columns
from quorate.sites.disclosure.training.input_rows import repair_rows
from quorate.tasks.columns.encoding import Feature
from tests.tasks.tabular.tables import encode

TARGET = Feature(name="y", kind="category", categories=("no", "yes"))
DATE = Feature(name="a", kind="date", center=300, scale=300, season=2, hours=2, weekday=True)
THURSDAYS = 7.0 * np.arange(100)


def build_rows(feature, values):
    people = np.arange(len(values))
    return Rows(encode(feature, values), people % 2.0, people)


def coarsen(feature, values):
    rows = build_rows(feature, values)
    return coarsen_columns(rows, rows, [feature, TARGET], 5).x


@pytest.mark.parametrize(("people", "shown"), [(4, 0), (5, 5)])
def test_a_weekday_or_time_needs_min_cell_people(people, shown):
    x = coarsen(DATE, [*THURSDAYS, *[353.25] * people])
    assert x[:, -1].sum() == shown
    assert x[:, 5:9].any(axis=1).sum() == shown


@pytest.mark.parametrize("has_indicator", [False, True])
def test_a_rare_missing_date_gets_all_inputs_of_the_median(has_indicator):
    x = coarsen(DATE.model_copy(update={"missing": has_indicator}), [*THURSDAYS, np.nan])
    assert x[-1].tolist() == x[49].tolist()


@pytest.mark.parametrize(("people", "shown"), [(4, 0), (5, 5)])
def test_two_ramps_differ_in_min_cell_people_or_none(people, shown):
    x = coarsen(Feature(name="a", kind="number", knots=(1, 2, 3)), [0.5, 4] * 20 + [2] * people)
    assert (x[:, 1] != x[:, 2]).sum() == shown


@pytest.mark.parametrize(("people", "shown"), [(4, 0), (5, 5)])
def test_a_holiday_needs_min_cell_people(people, shown):
    x = coarsen(Feature(name="a", kind="date", center=1, scale=300, holidays=("12-25",)), [*THURSDAYS, *[358] * people])
    assert np.count_nonzero(x[:, 1]) == shown


def test_a_tail_does_not_show_an_outlier():
    feature = Feature(name="a", kind="number", scale=20, reach=1024)
    assert np.array_equal(coarsen(feature, [*range(1, 50), 9000]), coarsen(feature, [*range(1, 50), 50]))


def test_a_time_between_the_usual_ones_is_replaced():
    hours = np.array([3, 9, 15, 21] * 25)
    hours[50] = 7
    repaired = repair_rows(build_rows(DATE, THURSDAYS + hours / 24), [DATE, TARGET], 5, 0.95)
    assert len(np.unique(repaired.x[:, 5:9], axis=0)) == 4


@pytest.mark.parametrize("days", [60, 1000])
def test_ordinary_dates_keep_their_people(days):
    rows = build_rows(DATE, np.random.default_rng(0).uniform(0, days, 150))
    assert len(set(repair_rows(rows, [DATE, TARGET], 5, 0.95).people)) >= 140


def test_ordinary_skewed_numbers_keep_their_people():
    values = np.random.default_rng(0).lognormal(size=150)
    knots = np.quantile(values, np.linspace(0.02, 0.98, 17))
    feature = Feature(name="a", kind="number", reach=32, knots=tuple(knots))
    assert len(set(repair_rows(build_rows(feature, values), [feature, TARGET], 5, 0.95).people)) >= 130
