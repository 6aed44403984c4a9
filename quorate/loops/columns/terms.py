"""What a party adds to the sums of a preparation, and its own columns from which it computes that."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from quorate.core.digests import digest_of_json
from quorate.core.errors import DataError
from quorate.core.unicode_forms import normalize_text
from quorate.loops.columns.request import Request
from quorate.loops.columns.spellings import are_codes, match_spellings
from quorate.loops.columns.tables import Table

MOST_CATEGORIES = 20_000
"""The different ones of all columns and parties together."""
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
    """The result of a preparation; see `PreparedColumns`. A mean is None if too few people have a value.

    Args:
        codes: The columns without listed categories in which a party has found codes; see `spellings`.
    """

    rows: int
    means: dict[str, float | None]
    deviations: dict[str, float | None]
    counts: dict[str, dict[str, int]]
    codes: tuple[str, ...] = ()


Stages = Generator[Words | Categories, Any, Statistics]
"""Yields each term, and gets its total."""


def make_size_error() -> DataError:
    """Return the error for too many categories."""
    return DataError(
        f"the categorical columns have more than {MOST_CATEGORIES:,} different values, which can't be pooled",
        "leave out columns that name a row, such as a patient's number",
    )


def keep_frequent(parts: Iterable[Mapping[Category, Count]], min_count: int) -> dict[Category, int]:
    """Return the total of `Categories`, given each party's counts."""
    totals: dict[Category, Count] = {}
    for part in parts:
        for category, count in part.items():
            before = totals.get(category, Count(0, 0))
            totals[category] = Count(before.people + count.people, before.rows + count.rows)
    if len(totals) > MOST_CATEGORIES:
        raise make_size_error()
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


def read_columns(table: Table, request: Request, log: Callable[[str], None]) -> OwnColumns:
    """Return a party's columns, and log the values that the request excludes.

    Raises:
        DataError: If the table is evidently not the one that was meant, since the run would keep the result.
    """
    numbers = {name: _read_numbers(table, name, request, log) for name in request.numeric}
    categories = {name: _read_categories(table, name, request, log) for name in request.categorical}
    has_numbers = any(not np.isnan(each).all() for each in numbers.values())
    if not has_numbers and not any(map(any, categories.values())):
        problem = f"all values of its {table.rows:,} rows are missing" if table.rows else "it has no rows"
        raise DataError(f"the table is empty: {problem}", "check how the script reads and filters this party's rows")
    if request.privacy is not None and request.target is not None and not any(categories[request.target]):
        raise DataError(f"no row has a value of the target `{request.target}`", "check how the script reads it")
    return OwnColumns(table.rows or 0, numbers, categories)


def _read_numbers(table: Table, name: str, request: Request, log: Callable[[str], None]) -> NDArray[np.float64]:
    values = table.read_numbers(name)
    bounds = request.numeric[name]
    if bounds is None:
        return values
    outside = int((values < bounds[0]).sum() + (values > bounds[1]).sum())
    if 0 < outside == (~np.isnan(values)).sum():
        raise DataError(
            f"all {outside:,} values of `{name}` are outside its bounds {bounds}",
            "convert them to the unit of the bounds; if they are right, clip them to the bounds yourself",
        )
    if outside:
        log(f"{outside:,} values of `{name}` are outside its bounds {bounds}, and count as the nearer bound")
    return values.clip(*bounds)


def _read_categories(table: Table, name: str, request: Request, log: Callable[[str], None]) -> list[str | None]:
    texts = table.read_categories(name)
    listed = request.categorical[name]
    if listed is None:  # all parties must give a category the same name
        return [None if each is None else normalize_text(each) for each in texts]
    values = match_spellings(texts, listed, are_codes(listed))
    known = {None, *listed}
    others = [each for each in values if each not in known]
    if not others:
        return values
    kept = [each if each in known else None for each in values]
    problem = f"{len(others):,} values of `{name}`, such as {others[0]!r:.40}, are not listed"
    if not any(kept) or (request.privacy is not None and name == request.target):
        raise DataError(problem, f"convert them to one of {list(listed)!r:.200}, or to None, or remove their rows")
    log(f"{problem}, and count as missing")
    return kept
