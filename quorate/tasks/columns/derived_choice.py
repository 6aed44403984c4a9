"""Chooses the derived inputs of numbers and dates, from one table's values or from the counts of all sites.

- `reach`, `spread`: the distance from the median, nearly linear over the whole training range, if clipping would bend
  it.
- `knots`: ramps between quantiles, if there are enough rows for each.
- `season`: sines and cosines of the year, if the dates span 300 days.
- `hours`: sines and cosines of the time of day, if a date has a time; always in a federation.
- `weekday`: one-hot, if the dates span a week, and their weekdays differ.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

from quorate.tasks.columns.derived import count_derived
from quorate.tasks.columns.encoding import _FAR, _MOST_HARMONICS, _MOST_RAMPS, LIMIT, Feature

PROTECTED_HARMONICS = 2
"""The most harmonics of a cycle if noise or a site's rules protect the rows."""
_DECAY_PER_INPUT = 0.15
_LARGEST_TAIL = 16  # input of the most extreme training row, so that a typing error can't make SGD diverge
_STRAIGHT = 1.25  # scales, up to which the limited input deviates by less than 8 % from a line
_FEW_ROWS = 200  # below which ramps only add noise
_SMALL_TABLE = 1000  # rows
_ROWS_PER_RAMP = 15
_ROWS_PER_RAMP_IF_SMALL = 40
_ROWS_PER_DATE_RAMP = 100
_ROWS_PER_HARMONIC = 250
_RAMPS_PER_NUMBER = 16
_RAMPS_PER_TABLE = 128
_RAMP_CELLS = 1 << 26  # rows times ramps, which bounds their memory
_SEASON_DAYS = 300  # in a shorter time, a season can't be told from a trend


class Distribution(NamedTuple):
    """A column's ascending values (k,), their numbers of rows (k,), and facts on the times and weekdays of dates."""

    values: np.ndarray
    counts: np.ndarray
    has_times: bool
    has_one_weekday: bool = False

    @classmethod
    def from_values(cls, values: np.ndarray) -> Distribution:
        """Count values (n,) of which none is missing."""
        distinct, counts = np.unique(values, return_counts=True)
        days = np.floor(distinct)
        return cls(distinct, counts, bool((distinct != days).any()), has_one_weekday=not (np.diff(days) % 7).any())

    @classmethod
    def from_scale(cls, feature: Feature) -> Distribution:
        """Guess a distribution from the center and scale alone, which spends no privacy budget."""
        return cls(feature.center + feature.scale * np.array([-1, 1]), np.ones(2), has_times=True)


def add_derived(
    predictors: Sequence[Feature], describe: Callable[[Feature], Distribution], rows: int, is_exact: bool = True
) -> list[Feature]:
    """Return the predictors with as many derived inputs as the number of rows supports.

    Args:
        is_exact: Whether neither noise nor a site's rules protect the rows. Otherwise, each input costs noise or
            replaced rows, so there are no ramps, and few harmonics.
    """
    numbers = sum(each.kind != "category" for each in predictors)
    dates = sum(each.kind == "date" for each in predictors)
    budget = 0
    if is_exact and rows >= _FEW_ROWS:
        rows_per_ramp = _ROWS_PER_RAMP_IF_SMALL if rows < _SMALL_TABLE else _ROWS_PER_RAMP
        budget = min(_RAMPS_PER_TABLE, rows // rows_per_ramp, _RAMP_CELLS // rows)
    harmonics = min(1 + rows // _ROWS_PER_HARMONIC, _MOST_HARMONICS if is_exact else PROTECTED_HARMONICS)
    found = []
    for feature in predictors:
        if feature.kind == "category":
            found.append(feature)
            continue
        column = describe(feature)
        scaled = ((column.values - feature.center) / feature.scale).clip(-_FAR, _FAR)
        # From few rows, a model can't learn to undo the bend of the limited input.
        needs_line = is_exact and rows < _FEW_ROWS and len(scaled) > 2
        settings = _choose_tail(scaled, column.counts, _STRAIGHT if needs_line else LIMIT)
        ramps = min(_RAMPS_PER_NUMBER, budget // numbers)
        if feature.kind == "date":
            settings |= _choose_calendar(column, harmonics)
            ramps = min(_MOST_RAMPS, rows // _ROWS_PER_DATE_RAMP, budget // dates)
        settings["knots"] = _choose_knots(scaled, column.counts, ramps)
        found.append(feature.model_copy(update=settings))
    return found


def drop_derived(feature: Feature) -> Feature:
    """Return a feature without derived inputs."""
    plain = {"reach": None, "spread": 1.0, "knots": (), "season": 0, "hours": 0, "weekday": False, "holidays": ()}
    return feature.model_copy(update=plain)


def compute_extra_decay(features: Sequence[Feature]) -> float:
    """Return what the derived inputs add to the default L2 penalty on the summed loss."""
    return _DECAY_PER_INPUT * sum(map(count_derived, features))


def _choose_tail(scaled: np.ndarray, counts: np.ndarray, tolerated: float) -> dict[str, Any]:
    """Return the settings of a nearly linear input, if a value is more than `tolerated` scales from the center."""
    farthest = float(np.abs(scaled).max())
    if farthest <= tolerated:
        return {}
    bound = 2.0 ** math.ceil(math.log2(max(farthest, LIMIT)))  # rounded, so that it is no row's value
    spread = max(1.0, math.sqrt(np.average(scaled**2, weights=counts)), bound / _LARGEST_TAIL)
    return {"reach": min(2 * bound, _FAR), "spread": float(f"{spread:.2g}")}


def _choose_knots(scaled: np.ndarray, counts: np.ndarray, ramps: int) -> tuple[float, ...]:
    """Return rounded quantiles; () if they leave a single ramp, which would repeat the number."""
    below = np.cumsum(counts)
    quantiles = scaled[np.searchsorted(below, np.linspace(0.02, 0.98, ramps + 1) * below[-1])]
    knots = sorted({float(f"{each:.3g}") + 0.0 for each in quantiles.round(5)})
    return tuple(knots) if len(knots) > 2 else ()


def _choose_calendar(column: Distribution, harmonics: int) -> dict[str, Any]:
    """Return the settings of the cycles that the dates cover."""
    days = float(np.ptp(column.values))
    return {
        "season": harmonics if days >= _SEASON_DAYS else 0,
        "weekday": days >= 7 and not column.has_one_weekday,  # whose input would be a bias that other days lack
        "hours": harmonics if column.has_times else 0,
    }
