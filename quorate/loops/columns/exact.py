"""The statistics of the pooled rows, from exact sums."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from decimal import Decimal
from fractions import Fraction
from itertools import compress
from math import isfinite, sqrt
from typing import Any

import numpy as np
from numpy.typing import NDArray

from quorate.core.errors import DataError
from quorate.loops.columns.request import Request
from quorate.loops.columns.spellings import are_codes, drop_zero, is_whole
from quorate.loops.columns.terms import (
    MOST_CATEGORIES,
    Categories,
    Category,
    Count,
    OwnColumns,
    Stages,
    Statistics,
    Words,
    make_size_error,
)

LONGEST_CATEGORY = 109
"""In bytes of UTF-8."""
# A sum of squares keeps all digits of a variance only in a long fixed-point number, which is cut into words.
_LIMBS = 16
_LIMB_BITS = 32
_ONE = 1 << 256
_NUMBER = re.compile(r"-?[0-9]+(\.[0-9]+)?")


def _encode(value: Fraction) -> list[int]:
    whole = round(value * _ONE)
    limbs = [(whole >> (place * _LIMB_BITS)) & ((1 << _LIMB_BITS) - 1) for place in range(_LIMBS - 1)]
    return [*limbs, whole >> ((_LIMBS - 1) * _LIMB_BITS)]


def _decode(limbs: Words) -> Fraction:
    return Fraction(sum(each << (place * _LIMB_BITS) for place, each in enumerate(limbs.tolist())), _ONE)


def _describe_values(values: NDArray[np.float64]) -> list[list[int]]:
    """Return the limbs of the number of some values, of their sum, and of the sum of their squares."""
    values = values[~np.isnan(values)]
    if not len(values):
        return [[0] * _LIMBS] * 3
    # Differences to one of the values are small, and exactly zero in a constant column.
    origin = Fraction(values[0])
    differences = values - values[0]
    mean = origin + Fraction(differences.mean())
    squares = Fraction(differences.var()) + mean**2
    return [_encode(len(values) * each) for each in (Fraction(1), mean, squares)]


def _count_categories(own: OwnColumns, people: Sequence[int], merged: Collection[str] = ()) -> dict[Category, Count]:
    """Count this party's categories; in the `merged` columns, "3.0" counts as "3"."""
    counts = {}
    for number, (column, values) in enumerate(own.categories.items()):
        if column in merged:
            values = [each and drop_zero(each) for each in values]
        holders = Counter(name for name, _ in set(zip(values, people, strict=True)))
        for name, rows in Counter(values).items():
            if name is None:
                continue
            if len(name.encode(errors="replace")) > LONGEST_CATEGORY:
                raise DataError(
                    f"`{column}` has the category {name!r:.40}..., which is longer than {LONGEST_CATEGORY} bytes",
                    "use shorter names; a column of free text is not categorical",
                )
            counts[number, name] = Count(holders[name], rows)
    if len(counts) > MOST_CATEGORIES:
        raise make_size_error()
    return counts


def _sort_names(names: Sequence[str]) -> list[str]:
    """Sort as scikit-learn does: numbers by their values, and texts alphabetically."""
    try:
        if all(isfinite(float(each)) for each in names):
            return sorted(names, key=lambda each: (float(each), each))
    except ValueError:
        pass
    return sorted(names)


def _arrange(request: Request, frequent: Mapping[Category, int]) -> dict[str, dict[str, int]]:
    found: dict[int, list[str]] = {}
    for number, name in frequent:
        found.setdefault(number, []).append(name)
    counts = {}
    for number, (column, listed) in enumerate(request.categorical.items()):
        names = _sort_names(found.get(number, [])) if listed is None else listed
        counts[column] = {name: frequent.get((number, name), 0) for name in names}
    return counts


def compute_exactly(request: Request, own: OwnColumns, people: Sequence[int]) -> Stages:
    """Return the stages of one party, given the person of each row; it raises a `DataError` before any of them."""
    return _run_stages(request, own, people, len(_count_categories(own, people)))


def _run_stages(request: Request, own: OwnColumns, people: Sequence[int], categories: int) -> Stages:
    owners = np.asarray(people, dtype=np.int64)
    unlisted = {
        name: set(filter(None, own.categories[name])) for name, each in request.categorical.items() if each is None
    }
    parts: list[list[Any]] = [
        [own.rows, categories],
        [np.count_nonzero(np.bincount(owners[~np.isnan(each)])) for each in own.numbers.values()],
        [are_codes(each) for each in unlisted.values()],
        [any(map(is_whole, each)) for each in unlisted.values()],
    ]
    totals = iter((yield np.array([each for part in parts for each in part], dtype=np.int64)).tolist())
    (rows, most), present, with_codes, with_wholes = ([next(totals) for _ in part] for part in parts)
    codes = tuple(compress(unlisted, with_codes))
    merged = set(compress(unlisted, with_wholes)).difference(codes)
    # The mean of a few values would show these, so such a column is not summed at all.
    summed = [name for name, count in zip(own.numbers, present, strict=True) if count >= request.min_count]
    means: dict[str, float | None] = dict.fromkeys(own.numbers)
    deviations = dict(means)
    if summed:
        term = np.array([_describe_values(own.numbers[name]) for name in summed], dtype=np.int64)
        total = yield term.reshape(-1)
        for name, limbs in zip(summed, total.reshape(term.shape), strict=True):
            count, values, squares = map(_decode, limbs)
            means[name] = float(values / count)
            deviations[name] = sqrt(max(0.0, float(squares / count - (values / count) ** 2)))
    frequent = {}
    if most:  # which counts a category once for each party that has it
        frequent = yield Categories(_count_categories(own, people, merged), min(most, MOST_CATEGORIES))
    counts = _arrange(request, frequent)
    for name, texts in unlisted.items():
        _require_same_format(name, texts, counts[name])
    return Statistics(rows, means, deviations, counts, codes)


def _require_same_format(column: str, own: Collection[str], categories: Collection[str]) -> None:
    """Raise a `DataError` if others write each of this party's numbers differently, as "3.00" or "03" for "3"."""
    spellings: dict[Decimal, list[str]] = {}
    for name in filter(_NUMBER.fullmatch, categories):
        spellings.setdefault(Decimal(name), []).append(name)
    shared = [each for each in spellings.values() if any(name in own for name in each)]
    if len(shared) > 1 and all(len(each) > 1 and sum(name in own for name in each) == 1 for each in shared):
        raise DataError(
            f"the parties write the numbers of `{column}` differently, such as {shared[0]!r:.60}",
            f"read it as numbers; if these are different codes, list them all: categorical={{{column!r}: [...]}}",
        )
