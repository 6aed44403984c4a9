"""Estimates the center and scale of values known only as a histogram, and refines the bin edges.

With k ascending edges there are k + 1 counts: below the first edge, from each edge to below the next, and from the last
edge on. A bin from a number to the next float holds exactly this number, which is how a frequent value is found.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

_QUARTILES = (0.25, 0.5, 0.75)
_PRECISION = 0.1  # width of a quartile's range that is narrow enough, in interquartile ranges
_STEPS = 50  # into which a range is divided, at most
_OUTER_STEPS = 10  # the same for the first and last range with rows
_BEYOND = np.logspace(0.05, 6, 120)  # factors by which edges continue past the outermost one


def _list_bounds(edges: Sequence[float]) -> tuple[np.ndarray, np.ndarray]:
    """Return the lower and upper ends (k + 1,) of the bins; the two outer bins have zero width."""
    return np.array([edges[0], *edges]), np.array([*edges, edges[-1]])


def find_quartile_ranges(counts: np.ndarray) -> list[int]:
    """Return the indices of the histogram bins that contain the three quartiles."""
    below = np.cumsum(counts)
    return [min(int(np.searchsorted(below, share * below[-1])), len(counts) - 1) for share in _QUARTILES]


def keep_tails(coarse: Sequence[float], counts: np.ndarray, fine: Sequence[float]) -> tuple[float, ...]:
    """Return the fine bin edges, plus the coarse edges outside their span that border non-empty bins."""
    used = [edge for edge, has_rows in zip(coarse, (counts[:-1] > 0) | (counts[1:] > 0), strict=True) if has_rows]
    return tuple(sorted({*fine, *(edge for edge in used if not fine[0] <= edge <= fine[-1])}))


def divide_quartile_ranges(edges: Sequence[float], counts: np.ndarray, spread: float) -> tuple[float, ...]:
    """Return refined histogram edges, in which each bin that contains a quartile is subdivided if it is too wide.

    Args:
        spread: The estimate of the interquartile range.
    """
    lows, highs = _list_bounds(edges)
    found, places = set(edges), set(find_quartile_ranges(counts))
    if len(places) == 1:  # the scale is then the extent, for which the outermost rows need not be known exactly
        for place in set(np.flatnonzero(counts)[[0, -1]].tolist()) - places:
            if highs[place] - lows[place] > _PRECISION * estimate_extent(edges, counts):
                found |= set(np.linspace(lows[place], highs[place], _OUTER_STEPS + 1).tolist())
    for place in places:
        low, high = float(lows[place]), float(highs[place])
        if place in (0, len(edges)):
            is_outermost = abs(low) >= 1 and (low > 0) == (place > 0)
            found |= set((low * _BEYOND).tolist()) if is_outermost else set()
        elif high > math.nextafter(low, math.inf) and high - low > _PRECISION * spread:
            found |= {
                each for value in _list_round_numbers(low, high) for each in (value, math.nextafter(value, math.inf))
            }
    return tuple(sorted(found))


def _list_round_numbers(low: float, high: float) -> list[float]:
    """Return the multiples of a round step in a range, exactly as they would be read from a file."""
    exponent = math.floor(math.log10((high - low) / _STEPS))
    digit = next(each for each in (1, 2, 5, 10) if (high - low) / (each * 10.0**exponent) <= _STEPS * 1.001)
    first = math.floor(low / (digit * 10.0**exponent))
    numbers = (float(f"{(first + step) * digit}e{exponent}") for step in range(_STEPS + 2))
    return [each for each in numbers if low <= each < high]


def estimate_extent(edges: Sequence[float], counts: np.ndarray) -> float:
    """Estimate the difference between the largest and the smallest value from a histogram's bin midpoints."""
    lows, highs = _list_bounds(edges)
    middles = ((lows + highs) / 2)[counts > 0]
    return float(np.ptp(middles)) if len(middles) else 0.0


def estimate_moments(edges: Sequence[float], counts: np.ndarray) -> tuple[float, float]:
    """Estimate the mean and standard deviation from a histogram's bin midpoints."""
    lows, highs = _list_bounds(edges)
    middles = (lows + highs) / 2
    mean = float(np.average(middles, weights=counts))
    return mean, math.sqrt(np.average((middles - mean) ** 2, weights=counts))
