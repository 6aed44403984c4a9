"""The sites' half of the cohort's table: sums for the pooled columns, and a site's own column with cells withheld."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from quorate.statistics import Arrays, Contribution, Shapes
from quorate.statistics.cohort_layout import Layout as Layout
from quorate.statistics.cohort_layout import weigh_people as weigh_people
from quorate.statistics.disclosure.answers.cohort_rows import (
    BUCKETS,
    CohortRows,
    CohortView,
    OwnColumn,
    OwnColumnView,
)
from quorate.statistics.disclosure.answers.gate import GatedStatistic

NO_COLUMN = -1.0
"""The last flag of a site that keeps its results."""


@dataclass(frozen=True)
class CohortSums(GatedStatistic[CohortRows]):
    """The first query: sums for all rows and for each outcome, and flags that say what the site withholds."""

    layout: Layout
    min_cell: int
    name = "cohort.sums"
    description = (
        "sums of counts, values and squared values of each column by outcome; for this site alone, which cells of the"
        " cohort's table are empty or withheld"
    )
    max_queries = 1
    separates_sites = False

    @property
    def argument_shapes(self) -> Shapes:
        """The query has no arguments."""
        return {}

    @property
    def summed_shapes(self) -> Shapes:
        """The first dimension is that of the pooled columns: all rows, and then each outcome."""
        columns, cells, means = 1 + len(self.layout.outcomes), self.layout.size, len(self.layout.numeric)
        people = {"people": (columns, cells)} if self.layout.schema.has_groups else {}
        numbers = {"moments": (columns, means, 2), "buckets": (columns, means, BUCKETS)} if means else {}
        return {"totals": (columns, 2), "rows": (columns, cells), **people, **numbers}

    @property
    def own_shapes(self) -> Shapes:
        """The flags of the cells, of the means, and last of the column as a whole; NaN for what is withheld."""
        return {"flags": (self.layout.size + len(self.layout.numeric) + 1,)}

    @property
    def _view(self) -> CohortView:
        return CohortView(self.layout, self.min_cell)

    def _summarize(self, own: CohortRows, arguments: Arrays) -> Contribution:
        """Return a site's sums for the pooled columns, and flags for its empty or withheld cells."""
        layout = self.layout
        records = own.records
        columns = [np.ones(len(records), dtype=bool), *(records.target == each for each in range(len(layout.outcomes)))]
        summed = {name: np.zeros(shape) for name, shape in self.summed_shapes.items()}
        for column, chosen in enumerate(columns):
            selected = records.select(chosen)
            summed["totals"][column] = len(selected), selected.count_people()
            summed["rows"][column], people = layout.count_cells(selected) if column else (own.rows, own.people)
            if layout.schema.has_groups:
                summed["people"][column] = people
        all_values = layout.list_values(records)
        for place, index in enumerate(layout.numeric):
            present, variable = ~np.isnan(all_values[index]), layout.variables[index]
            values, weights = all_values[index][present], weigh_people(records.person[present])
            distinct, which = np.unique(values, return_inverse=True)
            # The hash of a float is its value modulo a prime, and so the same at all sites.
            bucket = np.array([hash(each) % BUCKETS for each in distinct.tolist()], dtype=np.int64)[which]
            scaled = (values - variable.center) / variable.scale
            for column, chosen in enumerate(each[present] for each in columns):
                summed["moments"][column, place] = scaled[chosen].sum(), np.square(scaled[chosen]).sum()
                summed["buckets"][column, place] = np.bincount(bucket[chosen], weights[chosen], BUCKETS)
        if own.bucket_size is not None and layout.numeric:
            summed["buckets"][:] = own.bucket_size
        flags = np.concatenate([np.where(own.hidden, np.nan, own.people > 0), own.mean_flags])
        of_column = np.nan if own.is_closed else 1.0
        if own.is_left_out:
            of_column = NO_COLUMN
        return Contribution(summed, {"flags": np.append(flags, of_column)}, records.count_people())


@dataclass(frozen=True)
class CohortCells(GatedStatistic[OwnColumn]):
    """The second query: a site's column. The arguments can only add to what the site withholds.

    Args:
        sites: An exclusive upper bound on the sites' numbers.
    """

    layout: Layout
    min_cell: int
    sites: int
    name = "cohort.cells"
    description = "this site's counts, means and standard deviations in the cohort's table, without small counts"
    max_queries = 1
    separates_sites = False

    @property
    def argument_shapes(self) -> Shapes:
        """What is withheld: the cells of all rectangles, and by site the variables, the means and the whole column.

        `spread` is about the pooled standard deviation of each variable.
        """
        parts = len(self.layout.parts)
        by_site = {"counts": (self.sites, parts), "means": (self.sites, parts), "closed": (self.sites,)}
        return {"cells": (self.layout.size,), **by_site, "spread": (parts,)}

    @property
    def summed_shapes(self) -> Shapes:
        """Nothing is summed."""
        return {}

    @property
    def own_shapes(self) -> Shapes:
        """The numbers of rows and people, the counts, and the mean and standard deviation of each variable."""
        return {"totals": (2,), "rows": (self.layout.size,), "means": (len(self.layout.parts), 2)}

    @property
    def _view(self) -> OwnColumnView:
        return OwnColumnView(self.layout, self.min_cell)

    def _summarize(self, data: OwnColumn, arguments: Arrays) -> Contribution:
        return Contribution({}, {"totals": data.totals, "rows": data.rows, "means": data.means}, data.people)
