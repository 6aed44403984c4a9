"""How many rows each criterion of `rows` has removed, for a paper's flow diagram."""

from __future__ import annotations

import zlib
from dataclasses import dataclass

import numpy as np

from quorate._disclosure.answers.support import Support, list_group_sizes
from quorate._disclosure.people.counting import count_people
from quorate.statistics import Arrays, Contribution, Procedure, Query, Shapes, Site
from quorate.statistics._base import SingleQuery
from quorate.statistics.cohort_counts import LEFT_OUT
from quorate.statistics.results import Cohort, Exclusion
from quorate.statistics.suppression import CellRule
from quorate.tasks.records import Schema


def name_for_criteria(name: str, schema: Schema) -> str:
    """Return a statistic's name with the order of the criteria, which the comparison of recipes ignores."""
    return f"{name}.{zlib.crc32(repr(schema._criteria).encode()):x}"


@dataclass(frozen=True)
class Removed(SingleQuery):
    """Counts the rows that fail each criterion and pass the earlier ones. A site with rules rounds down."""

    schema: Schema
    description = "sums of the rounded numbers of rows that each criterion has removed"

    @property
    def name(self) -> str:
        return name_for_criteria("cohort.removed", self.schema)

    @property
    def summed_shapes(self) -> Shapes:
        return {"rows": (len(self.schema._criteria),)}

    def compute(self, site: Site, arguments: Arrays) -> Contribution:
        return Contribution({"rows": self._count(site)[:, 0].astype(np.float64)}, {}, site.train.count_people())

    def find_support(self, site: Site, arguments: Arrays) -> Support:
        return Support(self._count(site)[:, 1].tolist())

    def _count(self, site: Site) -> np.ndarray:
        """Return the reported rows of each criterion, and the people behind them (c, 2)."""
        counts = np.zeros((len(self.schema._criteria), 2), dtype=np.int64)
        if site._read_facts is None:
            return counts
        facts = site._read_facts()
        sizes = list_group_sizes(site.disclosure)
        for index in range(len(counts)):
            people = facts.person[facts.removed_by == index]
            if count_people(people) >= min(sizes, default=0):
                counts[index] = len(people), count_people(people)
        for size in sizes:
            counts[:, 0] -= counts[:, 0] % size
        return counts


def count_exclusions(schema: Schema, cohort: Cohort) -> Procedure[tuple[Exclusion, ...]]:
    """Return the rows that each criterion has removed, without what the cohort's table withholds."""
    counts = (yield Query(Removed(schema).name, {})).total["rows"].round()
    is_withheld = CellRule(cohort.min_cell).withhold(np.append(counts, 0.0))[:-1]
    if any(row.variable == LEFT_OUT[1] and row.cells[0].count is None for row in cohort.rows):
        is_withheld |= counts > 0
    return tuple(
        Exclusion(criterion=f"{column} {text}", rows=None if withheld else int(count))
        for (column, text), count, withheld in zip(schema._criteria, counts, is_withheld, strict=True)
    )
