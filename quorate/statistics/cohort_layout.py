"""The rows and the cells of the cohort's table."""

from __future__ import annotations

from dataclasses import dataclass, fields, replace
from functools import cached_property
from itertools import accumulate, pairwise

import numpy as np

from quorate.statistics import Site
from quorate.tasks.people.counting import count_people_by_cell
from quorate.tasks.people.identities import get_origins, get_people, identify_records
from quorate.tasks.records import Floats, Integers, Records, Schema, Variable

MOST_OUTCOMES = 10
"""The largest number of classes for which the table has a column each."""
LEFT_OUT = ("left out: no outcome", "left out: not selected")
"""The names of the rows that count `Site.without_target` and `Site.not_selected`."""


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
            rows[part] = np.bincount(cell, minlength=size)
            people[part] = count_people_by_cell(get_people(records), cell, size)
        return rows, np.maximum(people, rows > 0)  # a cell of blank ids is small, not empty


def join_records(site: Site, schema: Schema) -> Records:
    """Return all of a site's rows: those for the fit and the held-out ones. People are numbered from 0."""
    both = replace(
        site.train,
        **{
            each.name: np.concatenate([getattr(site.train, each.name), getattr(site.test, each.name)])
            for each in fields(site.train)
        },
    )
    if schema.has_groups:  # the new numbers would not say which groups are blank
        both = identify_records(both, get_origins(both), get_people(both))
    person = np.unique(both.person, return_inverse=True)[1] if schema.has_groups else np.arange(len(both))
    return replace(both, person=person)


def weigh_people(person: Integers) -> Floats:
    """Return row weights (n,) that add up to 1 for each person, so that rows weigh no more than their people."""
    return np.asarray(1 / np.bincount(person)[person])
