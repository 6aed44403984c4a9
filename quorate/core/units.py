"""Readable numbers: SI prefixes for bytes, joules and grams, and times from microseconds to hours."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

NOTHING = "–"  # noqa: RUF001 - the typographic dash of an empty table cell


@dataclass(frozen=True)
class Unit:
    """A unit's symbol, and its value in seconds, bytes, joules or grams."""

    sign: str
    worth: float


SECONDS = (Unit("µs", 1e-6), Unit("ms", 1e-3), Unit("s", 1.0), Unit("min", 60.0), Unit("h", 3600.0))
BYTES = tuple(Unit(sign, 1000.0**power) for power, sign in enumerate(("B", "kB", "MB", "GB", "TB", "PB")))
JOULES = tuple(Unit(sign, 1000.0**power) for power, sign in enumerate(("mJ", "J", "kJ", "MJ", "GJ", "TJ"), start=-1))
GRAMS = tuple(Unit(sign, 1000.0**power) for power, sign in enumerate(("µg", "mg", "g", "kg", "t"), start=-2))


def unit_of_seconds(largest: float) -> Unit:
    """Return the display unit for times up to `largest` seconds; minutes and hours are used from 2 min and 2 h."""
    fitting = [unit for unit in SECONDS if largest >= (unit.worth if unit.worth <= 1 else 2 * unit.worth)]
    if fitting:
        return fitting[-1]
    return SECONDS[0] if largest > 0 else SECONDS[2]


def unit_of_bytes(largest: float) -> Unit:
    """Return the unit for sizes up to `largest` bytes."""
    return _largest_below(BYTES, largest)


def seconds(value: float | None) -> str:
    """Format seconds, e.g. "350 ms"."""
    return _format_with_unit(value, unit_of_seconds)


def size(value: float | None) -> str:
    """Format a number of bytes, e.g. "1.23 MB"."""
    if value is not None and 0 <= value < 1000:
        return f"{value:.0f} B"
    return _format_with_unit(value, unit_of_bytes)


def joules(value: float | None) -> str:
    """Format an energy, e.g. "459 J"."""
    return _format_with_unit(value, lambda largest: _largest_below(JOULES, largest))


def grams(value: float | None) -> str:
    """Format a mass, e.g. "60.6 mg"."""
    return _format_with_unit(value, lambda largest: _largest_below(GRAMS, largest))


def money(value: float | None, currency: str | None = None) -> str:
    """Format an amount of money as people write it, e.g. "< 0.01 EUR", "0.35 EUR" or "12 EUR"."""
    if value is None:
        return NOTHING
    if not math.isfinite(value):
        return str(value)
    amount = "< 0.01" if 0 < value < 0.01 else f"{value:,.{2 if 0 < value < 9.995 else 0}f}"
    return f"{amount} {currency}" if currency else amount


def _largest_below(units: Sequence[Unit], largest: float) -> Unit:
    """Return the largest unit that does not exceed a value, or the smallest unit if all do."""
    return [unit for unit in units if largest >= unit.worth or unit is units[0]][-1]


def count(value: float | None) -> str:
    """Format an integer with thousands separators."""
    if value is None:
        return NOTHING
    return f"{value:,.0f}" if math.isfinite(value) else str(value)


def share(value: float | None) -> str:
    """Format a number in [0, 1] with four decimal places."""
    return NOTHING if value is None else f"{value:.4f}"


def plain(value: float | None) -> str:
    """Format a unitless number with four significant digits."""
    return NOTHING if value is None else f"{value:.4g}"


def _format_with_unit(value: float | None, choose: Callable[[float], Unit]) -> str:
    """Format a value with about three significant digits, in the unit that `choose` selects."""
    if value is None:
        return NOTHING
    if not math.isfinite(value):
        return str(value)
    unit = choose(abs(value))
    scaled = value / unit.worth
    digits = 0 if scaled >= 100 or scaled == 0 else 1 if scaled >= 10 else 2
    return f"{scaled:,.{digits}f} {unit.sign}"
