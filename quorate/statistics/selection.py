"""How many rows each criterion of `rows` has removed, for a paper's flow diagram."""

from __future__ import annotations

import zlib
from dataclasses import dataclass

import numpy as np

from quorate.statistics import Arrays, Contribution, Procedure, Query, Shapes
from quorate.statistics.base import SingleQuery
from quorate.statistics.cohort_layout import LEFT_OUT
from quorate.statistics.disclosure.answers.gate import GatedStatistic
from quorate.statistics.disclosure.answers.left_out import Exclusions, ExclusionsView
from quorate.statistics.results import Cohort, Exclusion
from quorate.statistics.suppression import CellRule
from quorate.tasks.records import Schema


def name_for_criteria(name: str, schema: Schema) -> str:
    """Return a statistic's name with the order of the criteria, which the comparison of recipes ignores."""
    return f"{name}.{zlib.crc32(repr(schema._criteria).encode()):x}"


@dataclass(frozen=True)
class Removed(SingleQuery, GatedStatistic[Exclusions]):
    """Counts the rows that fail each criterion and pass the earlier ones. A site with rules rounds down."""

    schema: Schema
    description = "sums of the rounded numbers of rows that each criterion has removed"

    @property
    def name(self) -> str:
        return name_for_criteria("cohort.removed", self.schema)

    @property
    def summed_shapes(self) -> Shapes:
        return {"rows": (len(self.schema._criteria),)}

    @property
    def _view(self) -> ExclusionsView:
        return ExclusionsView(len(self.schema._criteria))

    def _summarize(self, data: Exclusions, arguments: Arrays) -> Contribution:
        return Contribution({"rows": data.rows}, {}, data.people)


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
