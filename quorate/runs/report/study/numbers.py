"""Numbers as medical journals print them."""

from __future__ import annotations

import math
from collections.abc import Callable

from quorate.core.units import NOTHING
from quorate.statistics.results import Estimate

MINUS = "\N{MINUS SIGN}"
WITHHELD = "\N{DAGGER}"
"""What a table shows in place of a value that was suppressed."""
_MOST_DECIMALS = 6
_WIDE = 0.1  # width of an interval that supports no third decimal
_LARGEST = 1e9  # written without an exponent


def format_number(value: float, decimals: int) -> str:
    """Format a number with `decimals` decimals; one that is huge, or needs very many, gets an exponent."""
    if math.isnan(value):
        return NOTHING
    if math.isinf(value):
        return f"{MINUS * (value < 0)}\N{INFINITY}"
    if abs(value) >= _LARGEST or (decimals > _MOST_DECIMALS and 0 < abs(value) < 1e-4):
        text = f"{abs(value):.2e}"
    else:
        text = f"{abs(value):,.{min(decimals, 12)}f}"
    return (f"-{text}" if value < 0 and text.strip("0.") else text).replace("-", MINUS)


def count_decimals(value: float, digits: int) -> int:
    """Return the number of decimals with which a value shows `digits` significant digits."""
    if not math.isfinite(value) or value == 0:
        return digits - 1
    return max(0, digits - 1 - math.floor(math.log10(abs(value))))


def format_percent(share: float) -> str:
    """Format a fraction as a percentage, which is shown as 0 or 100 only if it is exactly that."""
    if 0 < share < 0.0005:
        return "<0.1%"
    return ">99.9%" if 0.9995 <= share < 1 else f"{format_number(100 * share, 1)}%"


def format_p(value: float | None) -> str:
    """Format a p-value: three decimals below 0.1, else two."""
    if value is None or not 0 <= value <= 1:
        return NOTHING
    if value < 0.001:
        return "<0.001"
    return ">0.99" if value > 0.99 else f"{value:.{3 if value < 0.0995 else 2}f}"


def format_estimate(estimate: Estimate, write: Callable[[float], str]) -> tuple[str, str]:
    """Return the texts of a value and of its interval; the second is "" without an interval."""
    if estimate.lower is None or estimate.upper is None:
        return write(estimate.value), ""
    return write(estimate.value), f"{write(estimate.lower)} to {write(estimate.upper)}"


def format_amount(estimate: Estimate, least_decimals: int = 0) -> tuple[str, str]:
    """Format an estimate of any size, rounded to two digits of its interval's width."""
    width = _interval_width(estimate)
    decimals = count_decimals(width, 2) if width else count_decimals(estimate.value, 3)
    if width < 10:
        decimals = max(decimals, least_decimals)
    return format_estimate(estimate, lambda value: format_number(_round_whole_digits(value, width), decimals))


def _round_whole_digits(value: float, width: float, least_digits: int = 1) -> float:
    """Round to the second digit of a width from 100 on. A value keeps `least_digits`, so no bound becomes 0."""
    if width < 100 or not 1 <= abs(value) < math.inf:
        return value
    supported = 1 - math.floor(math.log10(width))
    kept = least_digits - 1 - math.floor(math.log10(abs(value)))
    return round(value, max(supported, kept))


def _format_index(estimate: Estimate) -> tuple[str, str]:
    """Format a metric such as the AUC with three decimals; with fewer if its interval is wide."""
    if _interval_width(estimate) >= _WIDE:
        return format_amount(estimate)
    return format_estimate(estimate, lambda value: format_number(value, 3))


def _format_share(estimate: Estimate) -> tuple[str, str]:
    """Format a fraction as a percentage, without a decimal if its interval is wide."""

    def write(share: float) -> str:
        is_near_end = 0 < share < 0.01 or 0.99 < share < 1
        if is_near_end or _interval_width(estimate) < _WIDE:
            return format_percent(share)
        return f"{format_number(100 * share, 0)}%"

    return format_estimate(estimate, write)


def format_ratio(estimate: Estimate) -> tuple[str, str]:
    """Format a ratio with two decimals; with more if it is small or its interval narrow, with fewer from 10 on."""
    width = _interval_width(estimate)
    narrow = count_decimals(width, 2) if 0 < width < 0.1 else 0

    def write(value: float) -> str:
        """Format a ratio or a bound with enough decimals for its magnitude and the interval's width."""
        usual = count_decimals(value, 3) if value >= 1 else max(2, count_decimals(value, 2))
        return format_number(_round_whole_digits(value, width, least_digits=3), max(usual, narrow))

    return format_estimate(estimate, write)


def _interval_width(estimate: Estimate) -> float:
    """Return the width of an interval; 0 if there is none, or it is not finite."""
    width = 0.0 if estimate.lower is None or estimate.upper is None else estimate.upper - estimate.lower
    return width if math.isfinite(width) else 0.0


def count_things(number: int, noun: str) -> str:
    """Return a number with its noun, such as "1 site" or "1,200 rows"."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
