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
    """Format an estimate of any size, with enough decimals for two digits of its interval's width."""
    decimals = (
        count_decimals(_interval_width(estimate), 2) if _interval_width(estimate) else count_decimals(estimate.value, 3)
    )
    return format_estimate(estimate, lambda value: format_number(value, max(decimals, least_decimals)))


def format_ratio(estimate: Estimate) -> tuple[str, str]:
    """Format a ratio with two decimals; with more if it is small or its interval narrow, with fewer from 10 on."""
    width = _interval_width(estimate)
    narrow = count_decimals(width, 2) if 0 < width < 0.1 else 0

    def write(value: float) -> str:
        """Format a ratio or a bound with enough decimals for its magnitude and the interval's width."""
        usual = count_decimals(value, 3) if value >= 1 else max(2, count_decimals(value, 2))
        return format_number(value, max(usual, narrow))

    return format_estimate(estimate, write)


def _interval_width(estimate: Estimate) -> float:
    """Return the width of an interval; 0 if there is none, or it is not finite."""
    width = 0.0 if estimate.lower is None or estimate.upper is None else estimate.upper - estimate.lower
    return width if math.isfinite(width) else 0.0


def count_things(number: int, noun: str) -> str:
    """Return a number with its noun, such as "1 site" or "1,200 rows"."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
