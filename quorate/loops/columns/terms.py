"""What a party adds to the sums of a preparation, and its own columns from which it computes that."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from quorate.core.digests import digest_of_json
from quorate.core.unicode_forms import normalize_text
from quorate.loops.columns.request import Request
from quorate.loops.columns.tables import Table, match_spellings

Words = NDArray[np.int64]
Category = tuple[int, str]
"""The number of a categorical column, and one of its values."""


class Count(NamedTuple):
    """The people that have a category, and their rows with it."""

    people: int
    rows: int


class Categories(NamedTuple):
    """A term whose total is the rows of each category that at least `min_count` people of all parties have.

    Args:
        most: A limit of the number of categories of all parties.
    """

    counts: Mapping[Category, Count]
    most: int


class Statistics(NamedTuple):
    """The result of a preparation; see `PreparedColumns`. A mean is None if too few people have a value."""

    rows: int
    means: dict[str, float | None]
    deviations: dict[str, float | None]
    counts: dict[str, dict[str, int]]


Stages = Generator[Words | Categories, Any, Statistics]
"""Yields each term, and gets its total."""


def keep_frequent(parts: Iterable[Mapping[Category, Count]], min_count: int) -> dict[Category, int]:
    """Return the total of `Categories`, given each party's counts."""
    totals: dict[Category, Count] = {}
    for part in parts:
        for category, count in part.items():
            before = totals.get(category, Count(0, 0))
            totals[category] = Count(before.people + count.people, before.rows + count.rows)
    return {category: count.rows for category, count in totals.items() if count.people >= min_count}


class OwnColumns(NamedTuple):
    """A party's values, within the request's bounds and categories."""

    rows: int
    numbers: dict[str, NDArray[np.float64]]
    categories: dict[str, list[str | None]]

    def compute_digest(self) -> str:
        """Return a digest that changes with the values, but not with their order."""
        numbers = [hashlib.sha256(np.sort(each).tobytes()).hexdigest() for each in self.numbers.values()]
        categories = [Counter(filter(None, each)) for each in self.categories.values()]
        return digest_of_json([self.rows, numbers, categories]).hex()


def read_columns(table: Table, request: Request, warn: Callable[[str], None]) -> OwnColumns:
    """Return a party's columns, and warn of the values that the request excludes."""
    numbers = {}
    for name, bounds in request.numeric.items():
        values = table.read_numbers(name)
        if bounds is not None:
            if outside := int((values < bounds[0]).sum() + (values > bounds[1]).sum()):
                warn(f"{outside:,} values of `{name}` are outside its bounds {bounds}, and count as the nearer bound")
            values = values.clip(*bounds)
        numbers[name] = values
    categories = {}
    for name, listed in request.categorical.items():
        texts = table.read_categories(name)
        if listed is None:  # all parties must give a category the same name
            categories[name] = [None if each is None else normalize_text(each) for each in texts]
        else:
            categories[name] = _keep_listed(name, match_spellings(texts, listed), listed, warn)
    return OwnColumns(table.rows or 0, numbers, categories)


def _keep_listed(
    column: str, values: Sequence[str | None], listed: Sequence[str], warn: Callable[[str], None]
) -> list[str | None]:
    known = {None, *listed}
    others = [each for each in values if each not in known]
    if others:
        warn(f"{len(others):,} values of `{column}`, such as {others[0]!r:.40}, are not listed, and count as missing")
    return [each if each in known else None for each in values]
