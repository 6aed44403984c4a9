"""The view of the checks of a study's data: a coarse description of each column, and no row."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from quorate.statistics import Arrays, Shapes, Site
from quorate.statistics.cohort_layout import join_records
from quorate.statistics.disclosure.answers.profiles import Profile, Profiler
from quorate.statistics.disclosure.answers.support import Support
from quorate.tasks.columns import ByName
from quorate.tasks.common.table_facts import TableFacts
from quorate.tasks.people.grouping import order_group_sizes
from quorate.tasks.people.identities import get_people
from quorate.tasks.records import Floats, Integers, Records, Schema
from quorate.tasks.tabular import leaks

ROW_FLAGS = ("blank groups", "", "duplicates", "overlaps")
"""The second one is no longer set, since a task refuses repeated ids. Stored answers have its place."""
LEAST_GROUP = 5
"""Every site describes groups of at least so many people, so that findings don't depend on how a study is run."""
_KEPT = -1.0  # in place of the first column's number of people


class Checked(NamedTuple):
    """A column in one of its roles.

    Args:
        role: "target", "predictor", "time", "entry" or "criterion".
        levels: The number of its categories, with that of unlisted ones; 0 for numbers.
    """

    name: str
    role: str
    levels: int = 0


def list_checked(schema: Schema) -> list[Checked]:
    """Return the columns that a study uses."""
    found = [Checked(schema.target.name, "target", len(schema._classes or schema.target.categories))]
    for each in schema.predictors:
        found.append(Checked(each.name, "predictor", len(each.categories) + bool(each.categories)))
    for role, variable in (("time", schema.time), ("entry", schema.entry)):
        if variable is not None:
            found.append(Checked(variable.name, role))
    return found + [Checked(name, "criterion") for name, _ in schema._criteria]


def is_kept(own: Arrays) -> bool:
    """Return whether a site has sent no description because it keeps its results."""
    return bool(own["profiles"][0, 0] == _KEPT)


class Descriptions(NamedTuple):
    """The arrays of `ProfilesView.shapes`, the numbers of people behind their entries, and `Contribution.people`."""

    arrays: Arrays
    support: tuple[int, ...]
    people: int


@dataclass(frozen=True)
class ProfilesView:
    """The `Profile` of each column, the shares of its categories, `ROW_FLAGS`, and which listed values occur.

    Args:
        is_sent: Whether the description leaves the site as it is. A site that keeps its results then hands out none.
    """

    schema: Schema
    is_sent: bool = True

    @property
    def shapes(self) -> Shapes:
        columns = list_checked(self.schema)
        levels = max(1, *(each.levels for each in columns))
        profiles = (len(columns), len(Profile._fields))
        return {
            "profiles": profiles,
            "shares": (len(columns), levels),
            "flags": (len(ROW_FLAGS),),
            "listed": (len(self.schema._listed),),
        }

    def read(self, site: Site, arguments: Arrays) -> Descriptions:
        limits = site.disclosure
        profiler = Profiler(
            order_group_sizes(max(LEAST_GROUP, limits.own_min_cell), limits.min_cell), limits.min_people
        )
        arrays = self._describe(site, profiler)
        return Descriptions(arrays, tuple(profiler.support), site.train.count_people())

    def count_support(self, site: Site, data: Descriptions) -> Support:
        return Support(data.support)

    def _describe(self, site: Site, profiler: Profiler) -> Arrays:
        own = {name: np.full(shape, np.nan) for name, shape in self.shapes.items()}
        if self.is_sent and site.disclosure.keeps_results:
            own["profiles"][0, 0] = _KEPT
            return own
        records = join_records(site, self.schema)
        if site._read_facts is None or not profiler.has_enough(get_people(records)):
            return own
        facts = site._read_facts()
        if not facts.is_compared:
            return own
        units = ByName(next(iter(facts.units.values()), {}))
        columns = zip(list_checked(self.schema), self._list_values(records, facts), strict=True)
        for index, (column, (values, people)) in enumerate(columns):
            profile = profiler.describe(values, people, not column.levels)
            is_used = np.isfinite(values)
            if column.role == "criterion":
                is_used &= facts.removed_by < 0
            elif column.role != "target":
                profile = self._relate_to_outcome(profile, column, values, records, profiler)
            if column.levels:
                cells = values[is_used].astype(np.int64)
                own["shares"][index, : column.levels] = profiler.estimate_shares(cells, people[is_used], column.levels)
            else:
                is_time = column.role in ("time", "entry")
                profile = profile._replace(sentinel=profiler.has_sentinel(values[is_used], people[is_used], is_time))
            if units.has(column.name):
                spelling = units[column.name].lower().replace("\N{MICRO SIGN}", "u").removesuffix("s")
                profile = profile._replace(unit=zlib.crc32(spelling.encode()) % 4096)
            own["profiles"][index] = profile
        # Rows without an id have no people to count, and the flag says nothing of their values.
        flagged = [np.flatnonzero(facts.lacks_group), facts.person[:0]]
        overlaps = _find_overlaps(records, records.person if self.schema.has_groups else get_people(records))
        flagged += [get_people(records)[rows] for rows in (_find_duplicates(records), overlaps)]
        own["listed"][:] = [profiler.is_common(facts.person[rows]) for rows in facts.has_listed.T]
        own["flags"][:] = list(map(profiler.is_common, flagged))
        return own

    def _list_values(self, records: Records, facts: TableFacts) -> Iterator[tuple[Floats, Integers]]:
        """Yield the values and the people (n,) of each of `list_checked`."""
        is_selected = facts.removed_by < 0
        yield facts.outcome[is_selected], facts.person[is_selected]
        people = get_people(records)
        for values in records.values.T:
            yield values, people
        if self.schema.time is not None:
            yield records.time, people
        if self.schema.entry is not None:
            yield records.entry, people
        for values in facts.criteria.T:
            yield values, facts.person

    def _relate_to_outcome(
        self, profile: Profile, column: Checked, values: Floats, records: Records, profiler: Profiler
    ) -> Profile:
        """Add whether a column is missing with one outcome, or gives the outcome away."""
        people = get_people(records)
        if self.schema.event is not None:
            classes = [records.target == each for each in range(2)]
            first, second = (profiler.estimate_share(np.isnan(values[rows]), people[rows]) for rows in classes)
            profile = profile._replace(selective=abs(first - second) > 0.45)
        rows = np.unique(people, return_index=True)[1]  # those of one person would confirm each other
        rows = rows[:: 1 + len(rows) // leaks._SAMPLE]
        if column.role != "predictor" or len(rows) < leaks._LEAST_ROWS:
            return profile
        target = records.target[rows]
        if self.schema.target.categories:
            reason = leaks._explain_class_leak(values[rows], column.levels > 0, target.astype(np.int64))
        else:
            reason = leaks._explain_regression_leak(values[rows], column.levels > 0, target.astype(np.float32))
        return profile._replace(leak=bool(reason))


def _find_duplicates(records: Records) -> Integers:
    """Return the complete rows that equal an earlier one, if they are far more than chance explains."""
    complete = np.flatnonzero(~np.isnan(records.values).any(axis=1))  # rows with the same gaps are often equal
    if not len(complete):
        return complete
    table = np.column_stack([records.values, records.target, records.time, records.entry])[complete]
    table = np.nan_to_num(table, nan=np.inf)
    repeated = np.setdiff1d(np.arange(len(table)), np.unique(table, axis=0, return_index=True)[1])
    chance = np.prod([np.square(np.unique(each, return_counts=True)[1] / len(table)).sum() for each in table.T])
    is_explained = len(repeated) < len(table) * max(0.05, 20 * len(table) * chance)
    return complete[:0] if is_explained else complete[repeated]


def _find_overlaps(records: Records, people: Integers) -> Integers:
    """Return the rows that begin before another one of the same person has ended."""
    order = np.lexsort((records.entry, people))
    earlier, later = order[:-1], order[1:]
    return np.asarray(later[(people[earlier] == people[later]) & (records.entry[later] < records.time[earlier])])
