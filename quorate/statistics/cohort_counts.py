"""The sites' half of the cohort's table: sums for the pooled columns, and a site's own column with cells withheld."""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from functools import cached_property
from itertools import accumulate, pairwise

import numpy as np

from quorate._disclosure.answers.support import Support, get_people
from quorate._disclosure.people.leverage import find_isolating_columns
from quorate._disclosure.screening.recoding import RecodedSite
from quorate.statistics import Arrays, Contribution, Shapes, Site
from quorate.statistics.suppression import CellRule, Mask, round_coarsely
from quorate.tasks.records import Floats, Integers, Records, Schema, Variable

MOST_OUTCOMES = 10
"""The largest number of classes for which the table has a column each."""
LEFT_OUT = ("left out: no outcome", "left out: not selected")
"""The names of the rows that count `Site.without_target` and `Site.not_selected`."""
_MAX_SHARE = 0.95  # of a site's variance; a person with more can be read from mean and standard deviation
_EXTREME = -1.0  # the flag of such a mean, which no pooled mean can hide either
_BUCKETS = 13  # among which the values of a numeric column are divided, to see in a sum whether few differ


@dataclass(frozen=True)
class Layout:
    """The layout of the cohort table's cells in one flat vector.

    The first variable is the target. A variable with categories has a cell for each, one for other categories and one
    for missing values. A numeric one has a cell for present and one for missing values. Each count of `LEFT_OUT` is
    followed by a large constant: it is no part of the table's total, so no other count has to be withheld with it.
    """

    schema: Schema

    @cached_property
    def variables(self) -> tuple[Variable, ...]:
        """The columns of the study."""
        time = () if self.schema.time is None else (self.schema.time,)
        return self.schema.target, *time, *self.schema.predictors

    @cached_property
    def parts(self) -> list[slice]:
        """The slice of cells of each variable, followed by that of each count of `LEFT_OUT`."""
        sizes = [len(each.categories) + 2 for each in self.variables] + [2] * len(LEFT_OUT)
        return [slice(start, stop) for start, stop in pairwise(accumulate(sizes, initial=0))]

    @cached_property
    def numeric(self) -> list[int]:
        """The indices of the variables that have a mean."""
        return [index for index, each in enumerate(self.variables) if not each.categories]

    @property
    def size(self) -> int:
        """The number of cells."""
        return int(self.parts[-1].stop)

    @property
    def outcomes(self) -> tuple[str, ...]:
        """The classes that have a column."""
        classes = self.schema.target.categories
        return classes if len(classes) <= MOST_OUTCOMES else ()

    def list_values(self, records: Records) -> list[Floats]:
        """Return the values (n,) of each variable."""
        return [records.target, *([] if self.schema.time is None else [records.time]), *records.values.T]

    def count_cells(self, records: Records) -> tuple[Floats, Floats]:
        """Return the numbers of rows (size,) and of people (size,) in the cells of the variables."""
        rows, people = np.zeros(self.size), np.zeros(self.size)
        for variable, values, part in zip(self.variables, self.list_values(records), self.parts, strict=False):
            size = len(variable.categories) + 2
            cell = np.where(np.isnan(values), size - 1, values if variable.categories else 0).astype(np.int64)
            rows[part] = people[part] = np.bincount(cell, minlength=size)
            if self.schema.has_groups:
                people[part] = np.bincount(np.unique(records.person * size + cell) % size, minlength=size)
        return rows, people


def join_records(site: Site, schema: Schema) -> Records:
    """Return all of a site's rows: those for the fit and the held-out ones. People are numbered from 0."""
    both = replace(
        site.train,
        **{
            each.name: np.concatenate([getattr(site.train, each.name), getattr(site.test, each.name)])
            for each in fields(site.train)
        },
    )
    person = np.unique(both.person, return_inverse=True)[1] if schema.has_groups else np.arange(len(both))
    return replace(both, person=person)


def weigh_people(person: Integers) -> Floats:
    """Return row weights (n,) that add up to 1 for each person, so that rows weigh no more than their people."""
    return np.asarray(1 / np.bincount(person)[person])


@dataclass(frozen=True)
class _OwnColumn:
    """A site's column of the cohort table, and the cells that it withholds regardless of the server's request."""

    records: Records
    rows: Floats
    people: Floats
    hidden: Mask
    mean_flags: Floats
    is_closed: bool


def _build_own_column(layout: Layout, site: Site, min_cell: int) -> _OwnColumn:
    """Count a site's cells of the cohort table, and mark those that its disclosure limits withhold."""
    records = join_records(site, layout.schema)
    rule = CellRule(max(min_cell, site.disclosure.min_cell), layout.schema.has_groups)
    least = max(rule.min_cell, site.disclosure.min_people)
    rows, people = layout.count_cells(records)
    for part, count in zip(layout.parts[-len(LEFT_OUT) :], (site.without_target, site.not_selected), strict=True):
        rows[part] = people[part] = count, rule.min_cell
    is_closed = 0 < records.count_people() < least
    judged = people
    if site.disclosure.has_rules:
        judged = _count_cautiously(layout, site, records, people, rule)
    hidden = np.concatenate([rule.withhold(judged[part]) for part in layout.parts]) | is_closed
    person = np.unique(get_people(records), return_inverse=True)[1]
    values, flags = layout.list_values(records), np.full(len(layout.numeric), np.nan)
    for place, index in enumerate(layout.numeric):
        if not is_closed and not 0 < people[layout.parts[index]][0] < least:
            present = ~np.isnan(values[index])
            _, which = np.unique(values[index][present], return_inverse=True)
            flags[place] = rule.flag_mean(np.bincount(which, weigh_people(person[present])).astype(np.float64))
            is_checked = flags[place] > 0 and rule.min_cell > 1 and not site.disclosure.has_rules  # else it is screened
            if is_checked and find_isolating_columns(values[index][present, None], person[present], 2, _MAX_SHARE):
                flags[place] = _EXTREME
    if site.disclosure.has_rules and rule.min_cell > 1:
        flags[flags == 1] = np.nan  # or the server would learn whether a single person differs
    return _OwnColumn(records, rows, people, hidden, flags, is_closed)


def _count_identified(layout: Layout, records: Records) -> Floats:
    """Return the number of people (size,) in the cells of the variables, as the site's rules tell them apart."""
    by_person = Layout(replace(layout.schema, has_groups=True))
    return by_person.count_cells(replace(records, person=get_people(records)))[1]


def _count_cautiously(layout: Layout, site: Site, records: Records, people: Floats, rule: CellRule) -> Floats:
    """Return the counts (size,) from which a site with rules decides what it withholds.

    People are those of its rules. A category of the study counts as 1 if it has few people or none, so that the choice
    of withheld cells tells neither apart.
    """
    counts = _count_identified(layout, records)
    left_out = layout.parts[-len(LEFT_OUT)].start
    counts[left_out:] = people[left_out:]
    if not isinstance(site, RecodedSite):
        return counts
    used = list(range(len(layout.schema.target.categories))) if site.recoding.has_outcome_columns else []
    first_predictor = len(layout.variables) - len(layout.schema.predictors)
    for index, variable in enumerate(layout.schema.predictors):
        if variable.categories:
            used += [layout.parts[first_predictor + index].start + each for each in site.recoding.list_kept(index)]
    counts[used] = np.where(counts[used] < rule.min_cell, 1, counts[used])
    return counts


@dataclass(frozen=True)
class CohortSums:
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
        numbers = {"moments": (columns, means, 2), "buckets": (columns, means, _BUCKETS)} if means else {}
        return {"totals": (columns, 2), "rows": (columns, cells), **people, **numbers}

    @property
    def own_shapes(self) -> Shapes:
        """The flags of the cells, of the means, and last of the column as a whole; NaN for what is withheld."""
        return {"flags": (self.layout.size + len(self.layout.numeric) + 1,)}

    def find_support(self, site: Site, arguments: Arrays) -> Support:
        """Return that the pooled columns are exact sums for each category and outcome."""
        return Support(sums_by_term=True)

    def compute(self, site: Site, arguments: Arrays) -> Contribution:
        """Return a site's sums for the pooled columns, and flags for its empty or withheld cells."""
        layout, own = self.layout, _build_own_column(self.layout, site, self.min_cell)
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
            bucket = np.array([hash(each) % _BUCKETS for each in distinct.tolist()], dtype=np.int64)[which]
            scaled = (values - variable.center) / variable.scale
            for column, chosen in enumerate(each[present] for each in columns):
                summed["moments"][column, place] = scaled[chosen].sum(), np.square(scaled[chosen]).sum()
                summed["buckets"][column, place] = np.bincount(bucket[chosen], weights[chosen], _BUCKETS)
        if site.disclosure.has_rules and layout.numeric:  # a bucket may have one person; the screening replaces them
            summed["buckets"][:] = site.disclosure.min_cell
        flags = np.concatenate([np.where(own.hidden, np.nan, own.people > 0), own.mean_flags])
        return Contribution(
            summed, {"flags": np.append(flags, np.nan if own.is_closed else 1.0)}, records.count_people()
        )


@dataclass(frozen=True)
class CohortCells:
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

    def find_support(self, site: Site, arguments: Arrays) -> Support:
        """Count the people in the cells that the answer shows; its means need the screening for extreme values."""
        records = join_records(site, self.layout.schema)
        people = _count_identified(self.layout, records)
        is_shown = np.isfinite(self.compute(site, arguments).own["rows"])
        return Support(people[is_shown].astype(np.int64).tolist(), sums_by_term=True)

    def compute(self, site: Site, arguments: Arrays) -> Contribution:
        """Return a site's own column of the cohort table, with NaN for withheld cells."""
        layout, own = self.layout, _build_own_column(self.layout, site, self.min_cell)
        found = {name: np.full(shape, np.nan) for name, shape in self.own_shapes.items()}
        people = own.records.count_people()
        if own.is_closed or site.number >= self.sites or arguments["closed"][site.number]:
            return Contribution({}, found, people)
        found["totals"][:] = len(own.records), people
        for part, is_asked in zip(layout.parts, arguments["counts"][site.number] != 0, strict=True):
            hidden = own.hidden[part] | (is_asked & (arguments["cells"][part] != 0))
            found["rows"][part] = np.where(hidden, np.nan, own.rows[part])
        all_values = layout.list_values(own.records)
        for index, flag in zip(layout.numeric, own.mean_flags, strict=True):
            if flag > 0 and not arguments["means"][site.number, index]:
                values = all_values[index][~np.isnan(all_values[index])]
                mean, std = float(values.mean()), float(values.std(ddof=1)) if len(values) > 1 else np.nan
                if np.isnan(found["rows"][layout.parts[index]]).any():
                    spread = np.fmax(std, np.nan_to_num(arguments["spread"][index]).clip(0, 1e100))
                    least_step = max(self.min_cell, site.disclosure.min_cell) * spread / len(own.records)
                    mean, std = round_coarsely(mean, std, least_step)
                found["means"][index] = mean, std
        return Contribution({}, found, people)
