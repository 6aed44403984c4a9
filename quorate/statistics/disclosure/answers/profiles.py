"""The coarse description of one column at one site. Values that few people have don't appear in it."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from quorate.statistics.suppression import Mask
from quorate.tasks.columns.missing_codes import find_missing_codes
from quorate.tasks.people.counting import count_people, count_people_by_cell
from quorate.tasks.people.grouping import coarsen_values
from quorate.tasks.records import Floats, Integers

LEAST_PEOPLE = 20
_GROUPS = 20
_SAMPLE = 5000  # rows
_MOST_CODES = 10
_CLEAR = 2.5  # standard errors; by chance, two sites show opposite directions in 1 of 13,000 columns


class Profile(NamedTuple):
    """A column's description; NaN for what does not apply, or has too few people.

    Args:
        people: The number of people with a value, rounded down to a power of two.
        missing: The share of the rows without a value.
        varying: The share of the values that differ from the most frequent one.
        low: The first decile.
        high: The ninth decile.
        magnitude: The median logarithm of the absolute values, without zeros.
        uncertainty: Its standard error.
        lowest_code: The lowest frequent value, if a few values make up the column.
        highest_code: The highest such value.
        at_lowest: The share of the lowest code.
        at_highest: The share of the highest code.
        has_two_codes: 1 if these two are all values, and 0 if there are further ones.
        zeros: The share of the values that are 0.
        unit: A hash of the stated unit.
        sentinel: 1 if a value probably stands for a missing one.
        selective: 1 if values are missing much more often with one outcome; for the outcome, if blanks replace one.
        leak: 1 if the column gives the outcome away.
    """

    people: float = math.nan
    missing: float = math.nan
    varying: float = math.nan
    low: float = math.nan
    high: float = math.nan
    magnitude: float = math.nan
    uncertainty: float = math.nan
    lowest_code: float = math.nan
    highest_code: float = math.nan
    at_lowest: float = math.nan
    at_highest: float = math.nan
    has_two_codes: float = math.nan
    zeros: float = math.nan
    unit: float = math.nan
    sentinel: float = math.nan
    selective: float = math.nan
    leak: float = math.nan


class Profiler:
    """Describes columns.

    Args:
        sizes: The sizes of groups by which values are coarsened, one after the other.
        least: The number of people below which nothing is described.
        has_rules: Whether not even a flag may depend on a few people.

    Attributes:
        support: The number of people behind each share, value and flag so far.
    """

    def __init__(self, sizes: Sequence[int], least: int, has_rules: bool = True) -> None:
        self._has_rules = has_rules
        self._sizes = sizes
        self._size = max(sizes)
        self._least = max(LEAST_PEOPLE, least, 2 * self._size)
        self.support = list[int]()

    def has_enough(self, people: Integers) -> bool:
        """Return whether rows of these people (n,) may be described."""
        return count_people(people) >= self._least

    def is_common(self, people: Integers) -> bool:
        """Return whether a finding about these people (n,) may be reported."""
        count = count_people(people)
        if count >= self._size:
            self.support.append(count)
        return count >= self._size

    def occurs(self, people: Integers) -> bool:
        """Return whether there are such rows (n,), as far as the site may tell."""
        return self.is_common(people) if self._has_rules else len(people) > 0

    def estimate_shares(self, cells: Integers, people: Integers, size: int) -> Floats:
        """Return the shares (size,) of cells (n,) in tenths; 0 for few people or none, and otherwise at least 0.01."""
        if not self.has_enough(people):
            return np.full(size, np.nan)
        counts = count_people_by_cell(people, cells, size)
        self.support += counts[counts >= self._size].tolist()
        rows = np.bincount(cells, minlength=size) // self._sizes[0] * (counts >= self._size)
        return np.where(rows > 0, (rows / max(int(rows.sum()), 1)).round(1).clip(0.01), 0.0)

    def estimate_share(self, is_member: Mask, people: Integers) -> float:
        """Return the share of some rows (n,); see `estimate_shares`."""
        return float(self.estimate_shares(is_member.astype(np.int64), people, 2)[1])

    def describe(self, values: Floats, people: Integers, is_number: bool) -> Profile:
        """Return the profile of values (n,), without its flags."""
        is_present = np.isfinite(values)
        profile = Profile(missing=self.estimate_share(~is_present, people))
        values = values[is_present]
        people = people[is_present]
        if not self.has_enough(people):
            return profile
        distinct, cells, rows = np.unique(values, return_inverse=True, return_counts=True)
        varying = self.estimate_share(cells != rows.argmax(), people)
        profile = profile._replace(people=_round_down(count_people(people)), varying=varying)
        if not is_number:
            return profile
        is_code = count_people_by_cell(people, cells, len(distinct)) >= self._size
        codes = distinct[is_code]
        most = _MOST_CODES if profile.people >= 128 else 3  # among few people, the outer codes are rare by chance
        if 2 <= len(codes) <= most and not self.is_common(people[~is_code[cells]]):
            profile = profile._replace(
                lowest_code=codes[0],
                highest_code=codes[-1],
                at_lowest=self.estimate_share(values == codes[0], people),
                at_highest=self.estimate_share(values == codes[-1], people),
                has_two_codes=len(codes) == 2 and not self.occurs(people[~is_code[cells]]),
            )
        profile = profile._replace(zeros=self.estimate_share(values == 0, people))
        return self._add_scale(profile, values, people)

    def _add_scale(self, profile: Profile, values: Floats, people: Integers) -> Profile:
        sample = slice(None, None, 1 + len(values) // _SAMPLE)
        if self.has_enough(people[sample]):
            values = values[sample]
            people = people[sample]
        for size in self._sizes:
            values = coarsen_values(values, people, max(size, count_people(people) // _GROUPS))
        low, high = np.quantile(values, [0.1, 0.9], method="nearest")
        self.support += [count_people(people[values == each]) for each in (low, high)]
        profile = profile._replace(low=low, high=high)
        is_counted = values != 0
        if not self.has_enough(people[is_counted]):
            return profile
        lower, middle, upper = np.quantile(np.log(np.abs(values[is_counted])), [0.25, 0.5, 0.75], method="nearest")
        uncertainty = (upper - lower) / math.sqrt(_round_down(count_people(people[is_counted])))
        if self.estimate_share(np.isclose(np.abs(values), math.exp(middle))[is_counted], people[is_counted]) > 0.1:
            uncertainty += 0.15 * (math.exp(middle) < 4.5)  # the median of small counts jumps, as from 1 to 2
        return profile._replace(magnitude=round(middle, 2), uncertainty=round(uncertainty, 2))

    def has_sentinel(self, values: Floats, people: Integers, is_time: bool) -> bool:
        """Return whether one of the values (n,) probably stands for "not measured", as 0 or 999 may."""
        # One person's value is no heap, in however many rows it stands. Rows without an id are kept.
        owners = np.where(people < 0, -1 - np.arange(len(people)), people)
        rows = np.unique(np.column_stack([owners, values]), axis=0, return_index=True)[1]
        values, people = values[rows], people[rows]
        if not self._has_rules:
            return bool(find_missing_codes(values, is_time))
        return any(
            self.has_enough(people[np.isfinite(values) & (values != code)]) and self.is_common(people[values == code])
            for code in find_missing_codes(values, is_time, ignored=self._size - 1)
        )

    def find_direction(self, values: Floats, outcome: Floats) -> float:
        """Return 1 if the outcome clearly rises with the values, -1 if it clearly falls, and else 0.

        Both have one row (n,) for each person. Ranks limit what one person can change.
        """
        is_present = np.isfinite(values)
        people = np.flatnonzero(is_present)
        if not self.has_enough(people):
            return math.nan
        ranks = []
        for column in (values[is_present], outcome[is_present]):
            _, cells, rows = np.unique(column, return_inverse=True, return_counts=True)
            if not self.is_common(people[cells != rows.argmax()]):
                return 0.0
            ranks.append((np.cumsum(rows) - rows / 2)[cells])
        score = np.corrcoef(ranks[0], ranks[1])[0, 1] * math.sqrt(len(people) - 1)
        return float(np.sign(score)) if abs(score) > _CLEAR else 0.0


def _round_down(count: int) -> float:
    return 2.0 ** (count.bit_length() - 1)
