"""Computes the inputs that follow a number's limited value: its tail, its ramps, and a date's place in the calendar.

Ramps are the piecewise linear encoding of Gorishniy, Rubachev and Babenko, "On embeddings for numerical features in
tabular deep learning", NeurIPS 2022. Exported models run this code, too, so it uses only operators of ONNX.
"""

from __future__ import annotations

import datetime
import math
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

_RAMP_HEIGHT = 0.5  # below 1, so that weight decay prefers a straight line
_WAVE_HEIGHT = 0.7
_HOLIDAY_HEIGHT = 2.0  # since few steps see such a day
_DAY = 1440  # minutes
_YEAR = 525_949  # minutes, on average
DAYS_BEFORE_1970 = 719_162  # since Monday, 1 January of the year 1
MARCH_1 = datetime.date(1999, 3, 1)  # begins twelve months that end with a leap day
WEEKDAYS = ("Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun")


class Encoding(Protocol):
    """The fields of a `Feature` that define its derived inputs."""

    @property
    def missing(self) -> bool: ...
    @property
    def reach(self) -> float | None: ...
    @property
    def spread(self) -> float: ...
    @property
    def knots(self) -> tuple[float, ...]: ...
    @property
    def season(self) -> int: ...
    @property
    def hours(self) -> int: ...
    @property
    def holidays(self) -> tuple[str, ...]: ...
    @property
    def weekday(self) -> bool: ...


class Places(NamedTuple):
    """The places of the derived inputs among those of one number or date."""

    tail: slice
    ramps: slice
    waves: slice
    holidays: slice
    weekdays: slice


def locate_derived(feature: Encoding) -> Places:
    """Return where a number's derived inputs are. They follow its value and the indicator of missing values."""
    ramps = max(0, len(feature.knots) - 1)
    waves = 2 * (feature.season + feature.hours)
    start = 1 + feature.missing
    places = []
    for width in (int(feature.reach is not None), ramps, waves, len(feature.holidays), 7 * feature.weekday):
        places.append(slice(start, start + width))
        start += width
    return Places(*places)


def count_derived(feature: Encoding) -> int:
    """Return the number of a column's derived inputs, which are its last ones."""
    places = locate_derived(feature)
    return int(places.weekdays.stop - places.tail.start)


def limit_smoothly(scaled: Tensor, limit: float) -> Tensor:
    """Map numbers into (-limit, limit), and leave the small ones nearly unchanged."""
    return scaled / ((scaled / limit).square() + 1).sqrt()


def compute_derived(feature: Encoding, values: Tensor, scaled: Tensor, is_missing: Tensor) -> Tensor:
    """Return the derived inputs (k, n) of a feature that has some. All are 0 for a missing value.

    Args:
        values: The numbers (n,), or days since 1970, as float64.
        scaled: Their distances (n,) from the center in scales, as float32.
    """
    parts = []
    if feature.reach is not None:
        parts.append(limit_smoothly(scaled, feature.reach)[None] / feature.spread)
    if feature.knots:
        knots = torch.tensor(feature.knots, dtype=torch.float32)[:, None]
        starts = knots[:-1]
        widths = knots[1:] - starts
        at_center = (-starts / widths).clamp(0.0, 1.0)
        parts.append(_RAMP_HEIGHT * (((scaled - starts) / widths).clamp(0.0, 1.0) - at_center))
    if feature.season or feature.hours or feature.holidays or feature.weekday:
        parts += _compute_calendar(feature, values.masked_fill(is_missing, 0.0))
    return torch.cat(parts).masked_fill(is_missing, 0.0)


def _compute_calendar(feature: Encoding, days: Tensor) -> list[Tensor]:
    """Return the inputs (k, n) of the season, of the time of day, of holidays and of the weekday."""
    minutes = ((days + DAYS_BEFORE_1970) * _DAY + 0.5).long()
    parts = []
    if feature.season:
        angles = _compute_angles(minutes, _YEAR, feature.season)
        parts += [_WAVE_HEIGHT * angles.sin(), _WAVE_HEIGHT * angles.cos()]
    if feature.hours:  # all 0 at midnight, so that dates without a time leave their weights at 0
        angles = _compute_angles(minutes, _DAY, feature.hours)
        parts += [_WAVE_HEIGHT * angles.sin(), _WAVE_HEIGHT * (angles.cos() - 1)]
    if feature.holidays:
        parts.append(_HOLIDAY_HEIGHT * _match_holidays(feature.holidays, minutes // _DAY).float())
    if feature.weekday:
        parts.append((minutes % (7 * _DAY) // _DAY == torch.arange(7)[:, None]).float())
    return parts


def parse_holiday(name: str) -> tuple[int, int]:
    """Return a holiday's earliest day, counted from 1 March, and its weekday; -1 for a fixed date.

    Raises:
        ValueError: If the name has another form than "12-25" or "11-22 Thu".
    """
    day, _, weekday = name.partition(" ")
    try:
        start = (datetime.date.fromisoformat(f"2000-{day}") - MARCH_1).days % 366
        return start, WEEKDAYS.index(weekday) if weekday else -1
    except ValueError:
        raise ValueError(f'`holidays` are written as "12-25" or "11-22 Thu"; got {name!r}') from None


def count_days_since_march(days: Tensor) -> Tensor:
    """Map days since the year 1 to days since the last 1 March, which no leap day shifts."""
    day = (days + 306) % 146_097  # within a cycle of 400 years
    year = (day - day // 1460 + day // 36_524 - day // 146_096) // 365
    return day - (365 * year + year // 4 - year // 100)


def _match_holidays(names: tuple[str, ...], days: Tensor) -> Tensor:
    """Return a mask (holidays, n), given days since the year 1."""
    holidays = torch.tensor([parse_holiday(name) for name in names])
    weekdays = holidays[:, 1:]
    after = count_days_since_march(days) - holidays[:, :1]
    return ((weekdays < 0) & (after == 0)) | ((days % 7 == weekdays) & (after >= 0) & (after < 7))


def _compute_angles(minutes: Tensor, period: int, harmonics: int) -> Tensor:
    """Return the phases (harmonics, n) in radians."""
    multiples = torch.arange(1, harmonics + 1)[:, None]
    return (minutes * multiples % period).float() * (2 * math.pi / period)
