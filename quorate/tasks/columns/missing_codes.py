"""Finds the numbers of a column that probably stand for "not measured", such as 999, -1 or 0.

A code lies beyond all measured values. If these have an exponential tail, and the outermost of n is at a distance
`reach` from their median, then m further values exceed it by `gap` with a probability of about

    (n / 2) ** (-m * gap / reach).
"""

from __future__ import annotations

import math
import re

import numpy as np

from quorate.tasks.records import Floats

FREQUENT = 5
"""The number of rows from which any far value may be a code, and not only a customary one."""
_CUSTOMARY = re.compile(r"-[1-9]|-?(?:9+(?:\.9+)?|9+[678]|88+|77+|666+)")
_CHANCE = 1e-3
_GAPS = {"customary": 0.5, "zero": 1.0, "other": 2.0}
"""The smallest gaps, in reaches. Many rows just beyond the others are the limit of a scale, as 99 hours a week are."""
_RARE = 0.1  # of the rows
_MOST_CODES = 4  # at one end, as with 996 to 999
_FEW_VALUES = 10  # that may be a scale from -1 upwards


def is_customary_code(value: float) -> bool:
    """Return whether a number is one of those with which codebooks mark missing values, other than 0."""
    return _CUSTOMARY.fullmatch(f"{value:.10g}") is not None


def find_missing_codes(values: Floats, only_customary: bool = False, ignored: int = 0) -> list[float]:
    """Return the likely codes among numbers (n,), which may have NaN.

    Args:
        only_customary: Whether 0 and other far values are no codes, as in times that begin at 0 and end with a study.
        ignored: The number of the outermost other values that must not decide.
    """
    values = values[np.isfinite(values)]
    found = []
    for sign in (1, -1):
        outwards = np.sort(sign * values)
        distinct, rows = np.unique(outwards, return_counts=True)
        group = list[float]()
        for value, count in zip(distinct[::-1][: _MOST_CODES + ignored], rows[::-1], strict=False):
            # At the lower end, 9 or 77 are where a scale begins.
            is_customary = is_customary_code(sign * value) and (value > 0 or -value >= 99)
            # A frequent 0 is a value of its own, as with the wages of people who don't work.
            is_zero = value == 0 and count <= _RARE * len(values)
            if not is_customary and (only_customary or not (is_zero or (value and count >= FREQUENT))):
                if ignored and count <= ignored:
                    continue
                break
            group.append(float(sign * value))
            others = outwards[outwards < value]
            others = others[: len(others) - ignored]
            marked = int(np.isin(values, group).sum())
            least = _GAPS["customary" if is_customary else "zero" if is_zero else "other"]
            if _is_far(value, marked, others, least) or (
                sign < 0 and is_customary and _is_only_negative(-value, marked, -others)
            ):
                found += [each for each in group if each not in found]
    return found


def _is_far(value: float, rows: int, others: Floats, least: float) -> bool:
    """Return whether chance can't explain so many rows with a value so far above the ascending others (n,)."""
    distinct = np.unique(others)
    if len(distinct) < 2 or (least == _GAPS["other"] and len(distinct) <= _FEW_VALUES):
        return False
    step = np.diff(distinct).min()  # the next value of a scale leaves no gap
    gap = value - others[-1] - step
    reach = max(others[-1] - np.median(others), step)
    return bool(gap >= least * reach and rows * gap / reach * math.log(len(others) / 2) > -math.log(_CHANCE))


def _is_only_negative(value: float, rows: int, others: Floats) -> bool:
    """Return whether a negative value is a code because no other one (n,) is negative, and it is no stray of them."""
    if value >= 0 or len(np.unique(others)) <= _FEW_VALUES or others.min() < 0:
        return False
    is_apart = others.min() >= _GAPS["customary"] * (np.median(others) - others.min()) > 0
    return bool(rows >= FREQUENT or value <= -9 or is_apart)
