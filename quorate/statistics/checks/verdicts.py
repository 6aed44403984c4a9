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

DIFFERENCES = ("unit", "larger", "smaller", "range", "codes", "frequencies", "constant", "direction")
KINDS = (*DIFFERENCES, "far value", "blank outcome", "selective", "no outcome", "missing", "leak", "site level")
"""The kinds of findings on a column."""
SUSPECTED, CERTAIN = 1, 2
"""The verdicts that a site may differ from most others, and that it does."""

_FACTOR = 1.8  # 2.2 pounds are a kilogram
_FACTOR_OF_TIMES = 3.5  # follow-up differs between sites; 4.3 weeks are a month
_ERRORS = 3.5  # standard errors
_ROUNDING = 0.1  # of shares
_SWAPPED = 0.45  # real shares differ by 0.4, as those of angina at the four hospitals of the UCI heart disease data


class _Described(NamedTuple):
    profile: Profile
    shares: Floats


def is_checked(own: Arrays) -> bool:
    """Return whether a site's answer has content."""
    return bool(np.isfinite(own["flags"]).all())


def find_reversed(own: Floats, sites: Floats, sums: Floats, squares: Floats) -> Floats:
    """Return the verdicts (c,) on whether a site's directions (c, levels) are the opposite of the other sites'.

    Args:
        sites: The number of the other sites that have each direction.
        sums: The sum of their directions.
        squares: The sum of the squares, which counts the sites with a clear direction.
    """
    opposite = np.round((squares - own * sums) / 2)
    same = np.round((squares + own * sums) / 2)
    # Small sites show no direction, so a third is enough.
    is_reversed = (np.abs(own) == 1) & (opposite > same) & (3 * opposite >= sites)
    # If one site opposes one other, either may be right.
    return np.asarray((is_reversed * np.where(opposite > 1, CERTAIN, SUSPECTED)).max(axis=1), dtype=np.float64)


def judge_site(schema: Schema, own: Arrays, others: Sequence[Arrays], size: int, reversals: Floats) -> Arrays:
    """Compare a site's description with others, and return its findings.

    Args:
        size: The smallest number of people that a description shows.
        reversals: The result of `find_reversed`.

    Returns:
        "verdicts" (columns, `KINDS`), 0 for none; the site's "flags"; and "coded", whether its outcome has codes such
        as 250.1.
    """
    columns = list_checked(schema)
    verdicts = np.zeros((len(columns), len(KINDS)))
    for index, column in enumerate(columns):
        described = [_read(each, index) for each in others]
        for kind in _judge(column, _read(own, index), described, size, reversals[index] > 0):
            verdicts[index, KINDS.index(kind)] = reversals[index] if kind == "direction" else CERTAIN
    target = _read(own, 0).profile
    is_coded = target.lowest_code % 1 > 0 or target.highest_code % 1 > 0
    return {"verdicts": verdicts, "flags": own["flags"], "coded": np.array(float(is_coded))}


def _read(own: Arrays, index: int) -> _Described:
    return _Described(Profile(*own["profiles"][index].tolist()), own["shares"][index])


def _judge(
    column: Checked, own: _Described, others: Sequence[_Described], size: int, is_reversed: bool = False
) -> Iterator[str]:
    """Yield the kinds of a site's findings on one column."""
    profile = own.profile
    units = [each.profile.unit for each in others if each.profile.unit >= 0 and profile.unit >= 0]
    compared = [each for each in others if each.profile.people > 0 and profile.people > 0]
    differences = Counter(filter(None, (_compare(column, own, each, size) for each in compared)))
    if 2 * sum(each != profile.unit for each in units) > len(units):
        yield "unit"
    elif 2 * differences.total() > len(compared):
        yield differences.most_common(1)[0][0]
    elif is_reversed:
        yield "direction"
    if profile.sentinel == 1:
        yield "far value"
    if profile.selective == 1:
        yield "blank outcome" if column.role == "target" else "selective"
    elif column.role == "target" and profile.missing >= 0.1:
        yield "no outcome"
    elif 2 * sum(profile.missing - each.profile.missing > 0.25 for each in others) > len(others):
        yield "missing"
    if profile.leak == 1:
        yield "leak"
    if column.role == "predictor" and _is_of_site(own, compared):
        yield "site level"


def _is_of_site(own: _Described, others: Sequence[_Described]) -> bool:
    """Return whether a column has a single value at each site, but not the same one at all."""
    if not all(each.profile.varying == 0 for each in (own, *others)):
        return False
    return any(
        abs(own.profile.low - each.profile.low) > 0 or (np.abs(own.shares - each.shares) > _ROUNDING).any()
        for each in others
    )


def _compare(column: Checked, own: _Described, other: _Described, size: int) -> str:
    """Return how a site's values differ from another's; "" if they don't. Comparisons with NaN are false.

    Sites have different people, so other frequencies alone are no finding.
    """
    if column.role == "entry":  # sites begin to follow people at any time, and `time` shows the unit of both
        return ""
    mine, theirs = own.profile, other.profile
    expected = 4 * size  # so many people are not rare by chance
    is_of_site = mine.varying == theirs.varying == 0  # such as the region, or the year of a site's survey
    if mine.varying == 0 and theirs.varying * mine.people >= expected and column.role != "criterion":
        return "constant"
    if is_of_site or (theirs.varying == 0 and mine.varying * theirs.people >= expected):
        return ""
    if _has_other_codes(own, other, expected):
        return "codes"
    if column.role != "criterion" and _has_swapped_shares(own, other):
        return "frequencies"
    is_time = column.role == "time"
    if theirs.zeros == 0 and mine.zeros >= 0.1 and mine.zeros * theirs.people >= expected and not is_time:
        return "far value"  # a frequent 0, which a site alone can't tell from a measured one
    factor = _FACTOR_OF_TIMES if is_time else _FACTOR
    limit = max(math.log(factor), _ERRORS * math.hypot(mine.uncertainty, theirs.uncertainty))
    shift = mine.magnitude - theirs.magnitude
    # A unit moves all values. The median alone also jumps between the peaks of a distribution.
    is_top_alike = mine.high > 0 and theirs.high > 0 and abs(math.log(mine.high / theirs.high)) < math.log(factor) / 2
    if abs(shift) > limit and not is_top_alike:
        return "larger" if shift > 0 else "smaller"
    return "range" if mine.low > theirs.high or theirs.low > mine.high else ""


def _has_other_codes(own: _Described, other: _Described, expected: int) -> bool:
    """Return whether each site has a code that the other lacks, and chance can't explain that."""
    mine, theirs = own.profile, other.profile
    pairs = ((own, other), (other, own))
    only = [np.where(lacks.shares == 0, has.shares, 0).sum() for has, lacks in pairs]  # the shares of such categories
    if min(only) >= 0.1:
        return bool(max(only[0] * theirs.people, only[1] * mine.people) >= expected)
    lower, higher = mine.lowest_code - theirs.lowest_code, mine.highest_code - theirs.highest_code
    if mine.has_two_codes == theirs.has_two_codes == 1:
        return abs(lower) > 0 or abs(higher) > 0
    if not lower * higher > 0:
        return False
    above, below = (mine, theirs) if lower > 0 else (theirs, mine)
    return above.at_highest * below.people >= expected or below.at_lowest * above.people >= expected


def _has_swapped_shares(own: _Described, other: _Described) -> bool:
    """Return whether two sites' shares differ clearly, but agree in another order."""
    mine, theirs = (
        np.array([each.profile.at_lowest, each.profile.at_highest])
        if own.profile.has_two_codes == other.profile.has_two_codes == 1
        else np.nan_to_num(each.shares)
        for each in (own, other)
    )
    error = math.sqrt(1 / own.profile.people + 1 / other.profile.people) / 2
    gap = np.abs(mine - theirs).max()
    sorted_gap = np.abs(np.sort(mine) - np.sort(theirs)).max()
    return bool(gap > max(_SWAPPED, _ERRORS * error) and sorted_gap <= min(gap / 2, _ROUNDING + 2 * error))
