"""Finds out whether a few rows lack the group of the curves or of a table.

Their count would be withheld, and with it the size and the curve of another group. Complete rows have no such count.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

import numpy as np

from quorate.core.settings import StudySettings
from quorate.statistics import Arrays, Contribution, Procedure, Query, Shapes, Site, cohort
from quorate.statistics.base import SingleQuery
from quorate.statistics.cohort_layout import join_records
from quorate.statistics.screening.procedure import Screening
from quorate.statistics.suppression import CellRule
from quorate.tasks.people.counting import count_people_in
from quorate.tasks.records import Schema


@dataclass(frozen=True)
class Ungrouped(SingleQuery):
    """Counts the people without each group, by outcome. Sites with rules are not asked: they describe complete rows."""

    schema: Schema
    groups: tuple[int, ...]
    name = "screening.ungrouped"
    description = "sums of the numbers of people without a group"

    @property
    def summed_shapes(self) -> Shapes:
        return {"people": (2 * len(self.groups),)}

    def compute(self, site: Site, arguments: Arrays) -> Contribution:
        records = join_records(site, self.schema)
        is_missing = np.isnan(records.values[:, list(self.groups)])
        is_event = (records.target == self.schema.event)[:, None]
        people = count_people_in(records.person, np.hstack([is_missing & is_event, is_missing & ~is_event]))
        return Contribution({"people": people.astype(np.float64)}, {}, records.count_people())


def leave_out_ungrouped(screening: Screening, study: StudySettings) -> Procedure[Screening]:
    """Return the screening, changed to describe only complete rows if a few rows lack a group."""
    recoding = screening.recoding
    if recoding is None or not recoding.describes_all_rows or not cohort._list_groups(screening.scope.schema, study):
        return screening
    people = (yield Query(Ungrouped.name, {})).total["people"]
    is_few = CellRule(recoding.min_cell).is_small(people).any()
    return replace(screening, recoding=replace(recoding, describes_all_rows=not is_few))
