"""Yearly days on which a target stands out are found, and get an input each."""

import numpy as np
import pytest

from quorate.tasks.columns.encoding import Feature
from quorate.tasks.columns.holidays import find_holidays
from tests.tasks.tabular.tables import encode

NAMES = ("01-01", "11-22 Thu")


def list_days(first, years):
    """Return days since 1970 (n,), and a mask (n, 2) of New Year and the fourth Thursday of November."""
    days = np.arange(f"{first}-01-01", f"{first + years}-01-01", dtype="datetime64[D]")
    marks = [
        ((day.month, day.day) == (1, 1), (day.month, (day.day - 1) // 7, day.weekday()) == (11, 3, 3))
        for day in days.tolist()
    ]
    return days.astype(float), np.array(marks)


@pytest.mark.integration
@pytest.mark.parametrize("first", [1895, 1995, 2095])
def test_holiday_inputs_match_datetime(first):
    days, marks = list_days(first, 12)
    assert np.array_equal(encode(Feature(name="a", kind="date", holidays=NAMES), days + 0.9)[:, 1:] > 0, marks)


@pytest.mark.parametrize(("years", "effect", "count"), [(12, 9, 2), (3, 9, 2), (2, 9, 0), (12, 0, 0)])
def test_holidays_are_told_from_seasons_weekdays_and_outliers(years, effect, count):
    days, marks = list_days(2001, years)
    y = np.random.default_rng(0).normal(size=len(days)) + 9 * np.sin(days / 58) + 9 * (days % 7 == 2)
    y[100] += 40
    found = find_holidays(days, y - effect * marks.any(axis=1))
    assert len(found) == count
    assert np.array_equal(encode(Feature(name="a", kind="date", holidays=found), days)[:, 1:] > 0, marks[:, :count])
