"""Finds the days on which a target differs from the surrounding days year after year, whatever the country."""

from __future__ import annotations

import datetime

import numpy as np
import torch
from numpy.lib.stride_tricks import sliding_window_view

from quorate.tasks.columns.derived import DAYS_BEFORE_1970, MARCH_1, WEEKDAYS, count_days_since_march
from quorate.tasks.columns.encoding import _MOST_HOLIDAYS

_LEAST_YEARS = 3
_NEIGHBOURS = 10  # days on each side, whose median is the trend
_CERTAIN = 4.5  # standard errors, which normal noise reaches in one of the 2,900 candidates for 2 % of tables


def find_holidays(dates: np.ndarray, y: np.ndarray) -> tuple[str, ...]:
    """Return `Feature.holidays`, given days since 1970 (n,), with NaN for missing ones, and numeric targets (n,)."""
    is_known = ~np.isnan(dates)
    days, day_of_row = np.unique(np.floor(dates[is_known]).astype(np.int64) + DAYS_BEFORE_1970, return_inverse=True)
    if len(days) < 365:
        return ()
    weekdays = days % 7
    residuals = _remove_trend(np.bincount(day_of_row, y[is_known]) / np.bincount(day_of_row), weekdays)
    places = count_days_since_march(torch.from_numpy(days)).numpy()
    years = _sum_by_candidate(np.ones(len(days)), places, weekdays)
    is_open = years >= _LEAST_YEARS
    least = _CERTAIN * residuals.std()
    found = list[str]()
    while len(found) < _MOST_HOLIDAYS:
        scores = is_open * np.abs(_sum_by_candidate(residuals, places, weekdays)) / np.sqrt(years.clip(min=1))
        start, weekday = divmod(int(scores.argmax()), 8)
        if not scores[start, weekday] > least:
            break
        is_open[start, weekday] = False
        name = f"{MARCH_1 + datetime.timedelta(start):%m-%d}"
        matches = places == start
        if weekday < 7:
            name += f" {WEEKDAYS[weekday]}"
            matches = (start <= places) & (places < start + 7) & (weekdays == weekday)
        if abs(np.median(residuals[matches])) * np.sqrt(matches.sum()) > least:  # one extreme year is not enough
            found.append(name)
            residuals[matches] = 0
    return tuple(sorted(found))


def _remove_trend(means: np.ndarray, weekdays: np.ndarray) -> np.ndarray:
    """Return the means (k,) of ascending days without the effects of the weekday and of the surrounding days."""
    by_weekday = np.bincount(weekdays, means) / np.bincount(weekdays).clip(min=1)
    adjusted = means - by_weekday[weekdays]
    windows = sliding_window_view(np.pad(adjusted, _NEIGHBOURS, mode="reflect"), 2 * _NEIGHBOURS + 1)
    return np.asarray(adjusted - np.median(windows, axis=1))


def _sum_by_candidate(values: np.ndarray, places: np.ndarray, weekdays: np.ndarray) -> np.ndarray:
    """Return sums (366, 8): for each day of the year, over each weekday of the week it begins, and over itself."""
    cells = np.bincount(7 * places + weekdays, values, minlength=7 * (366 + 6)).reshape(-1, 7)
    return np.column_stack([sliding_window_view(cells, 7, axis=0).sum(axis=2), cells[:366].sum(axis=1)])
