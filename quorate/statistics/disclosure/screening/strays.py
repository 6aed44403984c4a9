"""Keeps the verdicts on pairs of cells from describing the few people whose category is counted with another one.

Suppose that no clerk smokes, and the only pilot is counted with the clerks. If the pair "clerk and smoker" failed only
when she smokes, its verdict would tell that. So she adds nobody to the clerks' pairs, and all of them must be large.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from quorate.statistics.inputs.recoding import Recoding
from quorate.tasks.people.counting import count_people_in
from quorate.tasks.people.identities import get_people
from quorate.tasks.records import Records, Schema


class Strays:
    """The levels that are merged into a listed category, and that only a few people of a site's table have.

    Args:
        table: The site's whole table before the recoding, so that no filter decides who is a stray.
    """

    def __init__(self, schema: Schema, recoding: Recoding, table: Records) -> None:
        self._schema = schema
        self._recoding = recoding
        self._levels: list[tuple[int, int]] = []
        for index, variable in enumerate(schema.predictors):
            if not variable.categories or recoding.is_dropped(index):
                continue
            hosts = recoding.levels[index]
            people = count_people_in(get_people(table), table.values[:, [index]] == np.arange(len(hosts)))
            for level, host in enumerate(hosts):
                is_few = level in table.values[:, index] and people[level] < recoding.min_cell
                if is_few and host not in (level, len(variable.categories)):
                    self._levels.append((index, level))

    def hide(self, original: Records) -> Records:
        """Recode rows so that the strays lack their category, and are in none of its cells."""
        values = original.values.copy()
        for index, level in self._levels:
            values[values[:, index] == level, index] = np.nan
        return self._recoding.recode(self._schema, replace(original, values=values))

    def list_possible_tables(self, table: Records) -> list[Records]:
        """Return a recoded table, and for each host a copy in which everybody has it, as a stray could be anybody."""
        tables = [table]
        for index, host in {(index, self._recoding.levels[index][level]) for index, level in self._levels}:
            values = table.values.copy()
            values[:, index] = host
            tables.append(replace(table, values=values))
        return tables
