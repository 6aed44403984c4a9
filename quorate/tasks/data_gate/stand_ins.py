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
from torch import Tensor

from quorate.tasks.data_gate.gate import get_gate
from quorate.tasks.people.counting import count_people, count_people_by_cell, find_range
from quorate.tasks.people.grouping import coarsen_values
from quorate.tasks.records import Floats, Integers

MISSING = -1
"""The code of a missing value."""
RARE = -2
"""The code that all rare categories share."""


@dataclass(frozen=True)
class StandIns:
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
        values, sizes = self._group_numbers(name, numbers[is_present], self.people[is_present])
        if self._has_enough(self.people[~is_present]):
            values.append(math.nan)
            sizes.append(int((~is_present).sum()))
        return np.repeat(np.array(values), self._blur(name, np.array(sizes, dtype=np.int64)))

    def _list_frequent(self, codes: Integers) -> Integers:
        """Return the codes that enough people have."""
        values, cells = np.unique(codes, return_inverse=True)
        return np.asarray(values[count_people_by_cell(self.people, cells, len(values)) >= self.min_cell])

    def _has_enough(self, people: Integers) -> bool:
        """Return whether some rows belong to at least `min_cell` people."""
        return count_people(people) >= self.min_cell

    def _group_numbers(self, name: str, numbers: Floats, people: Integers) -> tuple[list[float], list[int]]:
        """Return the value and the size of each group of numbers; the tails count, but shift no value."""
        if not self._has_enough(people):
            return [], []
        low, high = find_range(numbers, people, self.min_cell)
        is_inner = (numbers >= low) & (numbers <= high)
        if not self._has_enough(people[is_inner]):  # too few without the tails: only the magnitude is told
            return [float(f"{np.median(numbers):.1g}")], [len(numbers)]
        chance = self._create_generator(f"groups of {name}")
        coarse = coarsen_values(numbers[is_inner], people[is_inner], self.min_cell, chance)
        values, sizes = np.unique(coarse, return_counts=True)
        sizes[0] += (numbers < low).sum()
        sizes[-1] += (numbers > high).sum()
        return values.tolist(), sizes.tolist()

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


def find_stand_ins(origins: Tensor | None, rows: int) -> StandIns | None:
    """Return the stand-ins of some rows with their origins (rows, k); None unless a site's rules ask for one."""
    gate = get_gate()
    if gate is None or gate.rules.group_size == 1:
        return None
    people = np.arange(rows)
    if origins is not None:
        people = origins.amax(dim=1).numpy()
    return StandIns(people, gate.rules.group_size, gate.secret)
