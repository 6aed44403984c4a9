"""The views of the cohort: screened rows for pooled sums and quartiles, and a site's own column."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from quorate.statistics import Arrays, Site
from quorate.statistics.cohort_layout import LEFT_OUT, Layout, join_records, weigh_people
from quorate.statistics.disclosure.answers.support import Support
from quorate.statistics.inputs.recoding import RecodedSite
from quorate.statistics.suppression import CellRule, Mask, round_coarsely
from quorate.tasks.people.identities import get_people
from quorate.tasks.people.leverage import find_isolating_columns
from quorate.tasks.records import Floats, Integers, Records, Schema

BUCKETS = 13
"""The number of buckets among which the values of a numeric column are divided, to see in a sum whether few differ."""
_MAX_SHARE = 0.95  # of a site's variance; a person with more can be read from mean and standard deviation
_EXTREME = -1.0  # the flag of such a mean, which no pooled mean can hide either


@dataclass(frozen=True)
class RecordsView:
    """Hands out the rows of a study, of which exact sums by category leave only after a screening."""

    schema: Schema

    def read(self, site: Site, arguments: Arrays) -> Records:
        return join_records(site, self.schema)

    def count_support(self, site: Site, data: Records) -> Support:
        return Support(sums_by_term=True)


class RanksView(RecordsView):
    """Hands out rows for quartiles. Each is one person's value, so they need the approval of true values."""

    def count_support(self, site: Site, data: Records) -> Support:
        return Support(needs_approval=not site.disclosure._has_true_values)


class UnscreenedView(RecordsView):
    """Hands out rows for sums that no screening covers. Sites with rules don't list it, and so send none."""


class CohortRows(NamedTuple):
    """The rows of the cohort's table, and what a site withholds of its own column whatever the server asks.

    Args:
        rows: The numbers of rows (size,) in the cells.
        people: The numbers of people (size,).
        hidden: The withheld cells (size,).
        mean_flags: `CellRule.flag_mean` of each numeric variable.
        is_closed: Whether the whole column is withheld.
        bucket_size: The count to report for every bucket; None: the true ones, which may be one person's.
        is_left_out: Whether the site keeps its results, so that the table has no column for it.
    """

    records: Records
    rows: Floats
    people: Floats
    hidden: Mask
    mean_flags: Floats
    is_closed: bool
    bucket_size: int | None
    is_left_out: bool = False


@dataclass(frozen=True)
class CohortView:
    """Hands out `CohortRows`, given the recipe's `min_cell`."""

    layout: Layout
    min_cell: int

    def read(self, site: Site, arguments: Arrays) -> CohortRows:
        layout = self.layout
        limits = site.disclosure
        records = join_records(site, layout.schema)
        rule = CellRule(max(self.min_cell, limits.min_cell), layout.schema.has_groups)
        least = max(rule.min_cell, limits.min_people)
        rows, people = layout.count_cells(records)
        for part, count in zip(layout.parts[-len(LEFT_OUT) :], (site.without_target, site.not_selected), strict=True):
            rows[part] = people[part] = count, rule.min_cell

        is_closed = 0 < records.count_people() < least
        judged = self._count_cautiously(site, people, rule)
        hidden = np.concatenate([rule.withhold(judged[part]) for part in layout.parts]) | is_closed
        flags = np.full(len(layout.numeric), np.nan)
        for place, index in enumerate(layout.numeric):
            values = layout.list_values(records)[index]
            is_present = ~np.isnan(values)
            if not is_closed and not 0 < len(np.unique(records.person[is_present])) < least:
                flags[place] = _flag_mean(values[is_present], get_people(records)[is_present], rule, limits.has_rules)
        bucket_size = limits.min_cell if limits.has_rules else None
        own = CohortRows(records, rows, people, hidden, flags, is_closed, bucket_size)
        if not limits.keeps_results:
            return own
        flags = np.where(flags == _EXTREME, _EXTREME, np.nan)  # the pooled mean would reveal such a value
        return own._replace(hidden=np.ones_like(hidden), mean_flags=flags, is_closed=True, is_left_out=True)

    def count_support(self, site: Site, data: CohortRows) -> Support:
        return Support(sums_by_term=True)

    def _count_cautiously(self, site: Site, people: Floats, rule: CellRule) -> Floats:
        """Return the counts (size,) from which a site decides what it withholds.

        With rules, a category counts as 1 if it has few people or none, so that the withheld cells tell neither apart.
        """
        if not (site.disclosure.has_rules and isinstance(site, RecodedSite)):
            return people
        layout = self.layout
        used = list(range(len(layout.schema.target.categories))) if site.recoding.has_outcome_columns else []
        first_predictor = len(layout.variables) - len(layout.schema.predictors)
        for index, variable in enumerate(layout.schema.predictors):
            if variable.categories:
                used += [layout.parts[first_predictor + index].start + each for each in site.recoding.list_kept(index)]
        counts = people.copy()
        counts[used] = np.where(counts[used] < rule.min_cell, 1, counts[used])
        return counts


def _flag_mean(values: Floats, people: Integers, rule: CellRule, has_rules: bool) -> float:
    """Return `CellRule.flag_mean` of a site's values (n,), or `_EXTREME`."""
    weights = weigh_people(np.unique(people, return_inverse=True)[1])
    value = np.unique(values, return_inverse=True)[1]
    if rule.min_cell > 1:
        weights[people < 0] *= 0.01  # blank ids make a value rare rather than absent, and complete no group
    flag = rule.flag_mean(np.bincount(value, weights).astype(np.float64))
    if rule.min_cell == 1:
        return flag
    if has_rules:  # the screening finds extreme values. A constant column would tell that nobody differs
        return np.nan if flag == 1 else flag
    if flag > 0 and find_isolating_columns(values[:, None], people, 2, _MAX_SHARE):
        return _EXTREME
    return flag


class OwnColumn(NamedTuple):
    """A site's column of the cohort's table, with NaN for what is withheld; see `CohortCells.own_shapes`."""

    totals: Floats
    rows: Floats
    means: Floats
    people: int


@dataclass(frozen=True)
class OwnColumnView:
    """Hands out an `OwnColumn`. The arguments of `CohortCells` can only add to what is withheld."""

    layout: Layout
    min_cell: int

    def read(self, site: Site, arguments: Arrays) -> OwnColumn:
        layout = self.layout
        own = CohortView(layout, self.min_cell).read(site, {})
        people = own.records.count_people()
        rows = np.full(layout.size, np.nan)
        means = np.full((len(layout.parts), 2), np.nan)
        if own.is_closed or site.number >= len(arguments["closed"]) or arguments["closed"][site.number]:
            return OwnColumn(np.full(2, np.nan), rows, means, people)

        for part, is_asked in zip(layout.parts, arguments["counts"][site.number] != 0, strict=True):
            hidden = own.hidden[part] | (is_asked & (arguments["cells"][part] != 0))
            rows[part] = np.where(hidden, np.nan, own.rows[part])
        for index, flag in zip(layout.numeric, own.mean_flags, strict=True):
            if not flag > 0 or arguments["means"][site.number, index]:
                continue
            values = layout.list_values(own.records)[index]
            values = values[~np.isnan(values)]
            mean = float(values.mean())
            std = float(values.std(ddof=1)) if len(values) > 1 else np.nan
            if np.isnan(rows[layout.parts[index]]).any():
                spread = np.fmax(std, np.nan_to_num(arguments["spread"][index]).clip(0, 1e100))
                least_step = max(self.min_cell, site.disclosure.min_cell) * spread / len(own.records)
                mean, std = round_coarsely(mean, std, least_step)
            means[index] = mean, std
        return OwnColumn(np.array([len(own.records), people], dtype=np.float64), rows, means, people)

    def count_support(self, site: Site, data: OwnColumn) -> Support:
        _, people = self.layout.count_cells(join_records(site, self.layout.schema))
        # The means need the screening for extreme values.
        return Support(people[np.isfinite(data.rows)].astype(np.int64).tolist(), sums_by_term=True)
