"""Stand-ins for a site's columns, from which it computes the counts and comparisons that leave it.

Rows form groups of at least `min_cell` people, and each group has one value. The groups don't depend on the bins that
a server asks for, so no entry of a histogram, and no difference of entries, rests on fewer people.

The sizes of the groups are blurred before they are rounded: with rounding alone, 40 rows here and 39 complete rows in a
regression would reveal the last one. The random numbers follow from the site's table, so a repetition gives the same
counts. All columns get the same length, so that their average is no better than one. This is no differential privacy.
"""

from __future__ import annotations

import hashlib
import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from quorate.tasks.data_gate.gate import get_gate

MISSING = -1
"""The code of a missing value."""
RARE = -2
"""The code that all rare categories share."""
_GROUPS = 400  # of numbers that are not frequent, at most

Integers = NDArray[np.int64]
Floats = NDArray[np.float64]


@dataclass(frozen=True)
class Coarsener:
    """Makes stand-ins for the columns of some rows.

    Args:
        people: The id (n,) of each row's person; negative if it is blank.
        min_cell: The smallest number of people in a group.
        secret: A text that the server can't guess.
    """

    people: Integers
    min_cell: int
    secret: str

    def coarsen_codes(self, name: str, codes: Integers) -> Integers:
        """Return a stand-in for the category codes (n,) of a column; rare ones become `RARE`, or vanish if few."""
        is_kept = np.isin(codes, self._list_frequent(codes)) | (codes == MISSING)
        merged = np.where(is_kept, codes, RARE)
        is_counted = np.isin(merged, self._list_frequent(merged))
        values, sizes = np.unique(merged[is_counted], return_counts=True)
        return np.repeat(values, self._blur(name, sizes))

    def coarsen_numbers(self, name: str, numbers: Floats) -> Floats:
        """Return a stand-in for the numbers (n,) of a column, with NaN for missing ones unless they are few."""
        is_present = np.isfinite(numbers)
        order = np.flatnonzero(is_present)[np.argsort(numbers[is_present], kind="stable")]
        values, sizes = self._group_numbers(name, numbers[order], self.people[order])
        if self._has_enough(self.people[~is_present]):
            values.append(math.nan)
            sizes.append(len(numbers) - len(order))
        return np.repeat(np.array(values), self._blur(name, np.array(sizes, dtype=np.int64)))

    def _list_frequent(self, codes: Integers) -> Integers:
        """Return the codes that enough people have."""
        is_known = self.people >= 0
        pairs = np.unique(np.stack([codes[is_known], self.people[is_known]]), axis=1)
        values, counts = np.unique(pairs[0], return_counts=True)
        return np.asarray(values[counts >= self.min_cell])

    def _has_enough(self, people: Integers) -> bool:
        """Return whether some rows belong to at least `min_cell` people."""
        return self._count_needed_rows(people) <= len(people)

    def _count_needed_rows(self, people: Integers) -> int:
        """Return how many of the first rows are needed for `min_cell` people; more than all if there are too few."""
        seen = set[int]()
        for count, person in enumerate(people, 1):
            if person >= 0:
                seen.add(person)
            if len(seen) == self.min_cell:
                return count
        return len(people) + 1

    def _group_numbers(self, name: str, numbers: Floats, people: Integers) -> tuple[list[float], list[int]]:
        """Return the value and the size of each group of ascending numbers; the tails count, but shift no value."""
        if not self._has_enough(people):
            return [], []
        low = numbers[self._count_needed_rows(people) - 1]
        high = numbers[-self._count_needed_rows(people[::-1])]
        start = int(np.searchsorted(numbers, low))
        stop = int(np.searchsorted(numbers, high, side="right"))
        if not self._has_enough(people[start:stop]):  # too few without the tails: only the magnitude is told
            return [float(f"{np.median(numbers):.1g}")], [len(numbers)]
        generator = self._create_generator(f"groups of {name}")
        values = list[float]()
        ends = [0]
        while self._has_enough(people[start:stop]):
            last = start + self._count_needed_rows(people[start:stop]) - 1
            if numbers[last] != numbers[start]:  # with a fixed size, the number of groups would count the rows
                last += len(numbers) // _GROUPS + int(generator.integers(self.min_cell))
            end = int(np.searchsorted(numbers, numbers[min(last, stop - 1)], side="right"))
            values.append(self._choose_value(numbers[start:end], people[start:end]))
            ends.append(end)
            start = end
        ends[-1] = len(numbers)
        return values, np.diff(ends).tolist()

    def _choose_value(self, numbers: Floats, people: Integers) -> float:
        """Return the median of a group if enough people have it, or else the mean, rounded to the group's width."""
        median = float(numbers[len(numbers) // 2])
        if self._has_enough(people[numbers == median]):
            return median
        digits = -math.floor(math.log10(numbers[-1] - numbers[0]) + 1e-6)
        return round(float(numbers.mean()), digits)

    def _blur(self, name: str, sizes: Integers) -> Integers:
        """Return the sizes of groups with noise, as positive multiples of `min_cell`."""
        if not len(sizes):
            return sizes
        deviation = len(self.people) / len(np.unique(self.people)) / 2  # in multiples of `min_cell`, as all below
        total = self._create_generator("rows").normal(len(self.people) / self.min_cell, deviation)
        noisy = self._create_generator(f"sizes of {name}").normal(sizes / self.min_cell, deviation)
        surplus = np.cumsum((noisy - 1).clip(min=1e-3))
        spare = max(0, round(total) - len(sizes))
        shares = np.diff(np.round(surplus / surplus[-1] * spare), prepend=0)
        return np.asarray((1 + shares) * self.min_cell, dtype=np.int64)

    def _create_generator(self, purpose: str) -> np.random.Generator:
        """Return random numbers that are the same whenever these rows are counted."""
        digest = hashlib.sha256(f"{self.secret} {self.min_cell} {len(self.people)} {purpose}".encode()).digest()
        return np.random.default_rng(list(digest))


def find_coarsener(origins: Tensor | None, rows: int) -> Coarsener | None:
    """Return the coarsener of some rows with their origins (rows, k); None unless a site's rules ask for one."""
    gate = get_gate()
    if gate is None or gate.rules.group_size == 1:
        return None
    people = np.arange(rows)
    if origins is not None:
        people = origins.amax(dim=1).numpy()
    return Coarsener(people, gate.rules.group_size, gate.secret)
