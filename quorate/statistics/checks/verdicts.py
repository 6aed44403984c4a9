"""The rules by which a site's description is judged, either by the server or by the site itself."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from quorate.statistics import Arrays
from quorate.statistics.disclosure.answers.data_checks import Checked, list_checked
from quorate.statistics.disclosure.answers.profiles import Profile
from quorate.tasks.records import Floats, Schema

_DIFFERENCES = ("unit", "larger", "smaller", "range", "codes", "frequencies", "constant")
KINDS = (*_DIFFERENCES, "sentinel", "selective", "no outcome", "missing", "leak")
"""The kinds of findings on a column, in the order in which they are reported."""

_FACTOR = 1.8  # 2.2 pounds are a kilogram
_FACTOR_OF_TIMES = 3.5  # follow-up differs between sites; 4.3 weeks are a month
_CERTAIN = 3.5  # standard errors


class _Described(NamedTuple):
    profile: Profile
    shares: Floats


def is_checked(own: Arrays) -> bool:
    """Return whether a site's answer has content."""
    return bool(np.isfinite(own["flags"]).all())


def judge_site(schema: Schema, own: Arrays, others: Sequence[Arrays], size: int) -> Arrays:
    """Compare a site's description with others, and return its findings as zeros and ones.

    Args:
        size: The smallest number of people that a description shows.

    Returns:
        "verdicts" (columns, `KINDS`); the site's "flags"; and "coded", whether its outcome has codes such as 250.1.
    """
    columns = list_checked(schema)
    verdicts = np.zeros((len(columns), len(KINDS)))
    for index, column in enumerate(columns):
        for kind in _judge(column, _read(own, index), [_read(each, index) for each in others], size):
            verdicts[index, KINDS.index(kind)] = 1
    target = _read(own, 0).profile
    is_coded = target.lowest_code % 1 > 0 or target.highest_code % 1 > 0
    return {"verdicts": verdicts, "flags": own["flags"], "coded": np.array(float(is_coded))}


def _read(own: Arrays, index: int) -> _Described:
    return _Described(Profile(*own["profiles"][index].tolist()), own["shares"][index])


def _judge(column: Checked, own: _Described, others: Sequence[_Described], size: int) -> Iterator[str]:
    """Yield the kinds of a site's findings on one column."""
    profile = own.profile
    compared = [each for each in others if each.profile.people > 0 and profile.people > 0]
    differences = Counter(filter(None, (_compare(column, own, each, size) for each in compared)))
    if profile.sentinel == 1:
        yield "sentinel"
    elif 2 * differences.total() > len(compared):
        yield max(_DIFFERENCES, key=differences.__getitem__)
    if profile.selective == 1:
        yield "selective"
    elif column.role == "target" and profile.missing >= 0.1:
        yield "no outcome"
    elif 2 * sum(profile.missing - each.profile.missing > 0.25 for each in others) > len(others):
        yield "missing"
    if profile.leak == 1:
        yield "leak"


def _compare(column: Checked, own: _Described, other: _Described, size: int) -> str:
    """Return how a site's values differ from another's; "" if they don't. Comparisons with NaN are false."""
    mine, theirs = own.profile, other.profile
    expected = 4 * size  # so many people are not rare by chance
    if abs(mine.unit - theirs.unit) > 0:
        return "unit"
    if mine.varying == 0 and theirs.varying * mine.people >= expected:
        return "constant"
    if theirs.varying == 0 and mine.varying * theirs.people >= expected:
        return ""
    for has, lacks in ((own, other), (other, own)):
        if ((lacks.shares == 0) & (has.shares >= 0.1) & (has.shares * lacks.profile.people >= expected)).any():
            return "codes"
    if (mine.lowest_code - theirs.lowest_code) * (mine.highest_code - theirs.highest_code) > 0:
        return "codes"
    gaps = np.abs(np.append(own.shares - other.shares, mine.at_highest - theirs.at_highest))
    if (gaps > max(0.35, _CERTAIN / 2 * math.sqrt(1 / mine.people + 1 / theirs.people))).any():
        return "frequencies"
    factor = _FACTOR_OF_TIMES if column.role in ("time", "entry") else _FACTOR
    limit = max(math.log(factor), _CERTAIN * math.hypot(mine.uncertainty, theirs.uncertainty))
    if abs(mine.magnitude - theirs.magnitude) > limit:
        return "larger" if mine.magnitude > theirs.magnitude else "smaller"
    is_of_site = mine.varying == theirs.varying == 0
    return "range" if not is_of_site and (mine.low > theirs.high or theirs.low > mine.high) else ""
