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
from quorate.tasks.columns.conversions import parse_unit
from quorate.tasks.common.table_facts import TableFacts
from quorate.tasks.people.grouping import order_group_sizes
from quorate.tasks.people.identities import get_people
from quorate.tasks.records import Floats, Integers, Records, Schema
from quorate.tasks.tabular import leaks

ROW_FLAGS = ("blank groups", "duplicates", "overlaps")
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

    "directions" has `Profiler.find_direction` for each frequent category of a predictor, or first for its numbers.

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
            "directions": (len(columns), levels),
            "flags": (len(ROW_FLAGS),),
            "listed": (len(self.schema._listed),),
        }

    def read(self, site: Site, arguments: Arrays) -> Descriptions:
        limits = site.disclosure
        sizes = order_group_sizes(max(LEAST_GROUP, limits.own_min_cell), limits.min_cell)
        profiler = Profiler(sizes, limits.min_people, limits.has_rules)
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
        has_enough = profiler.has_enough(get_people(records))
        if site._read_facts is None or (site.disclosure.has_rules and not has_enough):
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
            elif column.role == "target":
                profile = profile._replace(
                    selective=profile.missing >= 0.1 and self._has_only_events(records, profiler)
                )
            else:
                profile = self._relate_to_outcome(profile, column, values, records, profiler)
            if column.levels:
                cells = values[is_used].astype(np.int64)
                own["shares"][index, : column.levels] = profiler.estimate_shares(cells, people[is_used], column.levels)
            if column.role == "predictor":
                directions = _find_directions(column, values, own["shares"][index], records, profiler)
                own["directions"][index, : len(directions)] = directions
            numbers = self._read_numbers(column, values[is_used])
            if numbers is not None:
                is_time = column.role in ("time", "entry")
                profile = profile._replace(sentinel=profiler.has_sentinel(numbers, people[is_used], is_time))
            if units.has(column.name):
                profile = profile._replace(unit=_hash_unit(units[column.name]))
            own["profiles"][index] = profile
        if not has_enough:  # the flags above need no comparison with other sites
            return own
        # Rows without an id have no people to count, and the flag says nothing of their values.
        flagged = [np.flatnonzero(facts.lacks_group)]
        overlaps = _find_overlaps(records, records.person if self.schema.has_groups else get_people(records))
        flagged += [get_people(records)[rows] for rows in (_find_duplicates(records, self.schema.has_groups), overlaps)]
        own["listed"][:] = [profiler.occurs(facts.person[rows]) for rows in facts.has_listed.T]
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

    def _read_numbers(self, column: Checked, values: Floats) -> Floats | None:
        """Return a column's finite values (n,) as numbers, also if they are an outcome's classes; None for texts."""
        if not column.levels:
            return values
        if column.role != "target":
            return None
        try:
            codes = np.array(self.schema._classes or self.schema.target.categories, dtype=np.float64)
        except ValueError:
            return None
        return np.asarray(np.append(codes, np.nan)[values.astype(np.int64)])

    def _has_only_events(self, records: Records, profiler: Profiler) -> bool:
        """Return whether all rows with an outcome have the event, or a count that is at least 1, and most often 1."""
        people = get_people(records)
        if self.schema.event is not None:
            return not profiler.occurs(people[records.target != self.schema.event])
        if self.schema.target.categories or profiler.occurs(people[(records.target < 1) | (records.target % 1 > 0)]):
            return False
        ones, twos = (profiler.estimate_share(records.target == count, people) for count in (1, 2))
        return ones > twos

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


def _hash_unit(unit: str) -> int:
    """Return a number that is the same for all spellings of a unit."""
    known = parse_unit(unit)
    spelling = unit.lower().replace("\N{MICRO SIGN}", "u").removesuffix("s") if known is None else repr(known)
    return zlib.crc32(spelling.encode()) % 4096


def _find_directions(
    column: Checked, values: Floats, shares: Floats, records: Records, profiler: Profiler
) -> list[float]:
    """Return a predictor's direction, or that of each category with a share (levels,) of a tenth."""
    rows = np.unique(get_people(records), return_index=True)[1]  # those of one person would confirm each other
    values, outcome = values[rows], records.target[rows]
    if not column.levels:
        return [profiler.find_direction(values, outcome)]
    return [
        profiler.find_direction(np.where(np.isnan(values), np.nan, values == level), outcome)
        if share >= 0.1
        else np.nan
        for level, share in enumerate(shares)
    ]


def _find_duplicates(records: Records, has_groups: bool) -> Integers:
    """Return the complete rows that equal an earlier one, if they look like a part that was exported again."""
    complete = np.flatnonzero(~np.isnan(records.values).any(axis=1))  # rows with the same gaps are often equal
    if not len(complete):
        return complete
    table = np.column_stack([records.values, records.target, records.time, records.entry])[complete]
    table = np.nan_to_num(table, nan=np.inf)
    chance = np.prod([np.square(np.unique(each, return_counts=True)[1] / len(table)).sum() for each in table.T])
    if has_groups:  # the rows of two people are no copies
        table = np.column_stack([table, records.person[complete]])
    _, first, copies = np.unique(table, axis=0, return_index=True, return_counts=True)
    repeated = np.setdiff1d(np.arange(len(table)), first)
    if len(repeated) < len(table) * max(0.05, 20 * len(table) * chance):
        return complete[:0]
    # `chance` is too low if columns are correlated. But chance also gives some rows three times, and others four.
    is_uniform = np.bincount(copies)[2:].max() >= 0.9 * (copies > 1).sum()
    return complete[repeated] if is_uniform else complete[:0]


def _find_overlaps(records: Records, people: Integers) -> Integers:
    """Return the rows that begin before another one of the same person has ended."""
    order = np.lexsort((records.entry, people))
    earlier, later = order[:-1], order[1:]
    return np.asarray(later[(people[earlier] == people[later]) & (records.entry[later] < records.time[earlier])])
