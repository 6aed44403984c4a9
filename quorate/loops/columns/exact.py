"""The statistics of the pooled rows, from exact sums."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from fractions import Fraction
from math import isfinite, sqrt

import numpy as np
from numpy.typing import NDArray

from quorate.core.errors import DataError
from quorate.loops.columns.request import Request
from quorate.loops.columns.terms import Categories, Category, Count, OwnColumns, Stages, Statistics, Words

MOST_CATEGORIES = 20_000
"""Those of all columns and parties together."""
LONGEST_CATEGORY = 109
"""In bytes of UTF-8."""
# A sum of squares keeps all digits of a variance only in a long fixed-point number, which is cut into words.
_LIMBS = 16
_LIMB_BITS = 32
_ONE = 1 << 256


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


def _count_categories(own: OwnColumns, people: Sequence[int]) -> dict[Category, Count]:
    counts = {}
    for number, (column, values) in enumerate(own.categories.items()):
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
        raise _make_size_error(len(counts))
    return counts


def _make_size_error(count: int) -> DataError:
    return DataError(
        f"the categorical columns have {count:,} different values, but at most {MOST_CATEGORIES:,} can be pooled",
        "leave out columns that name a row, such as a patient's number",
    )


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
    counts = _count_categories(own, people)
    owners = np.asarray(people, dtype=np.int64)
    present = [int(np.count_nonzero(np.bincount(owners[~np.isnan(each)]))) for each in own.numbers.values()]
    return _run_stages(request, own, counts, present)


def _run_stages(request: Request, own: OwnColumns, counts: Mapping[Category, Count], present: Sequence[int]) -> Stages:
    rows, most, *present = (yield np.array([own.rows, len(counts), *present], dtype=np.int64)).tolist()
    if most > MOST_CATEGORIES:
        raise _make_size_error(most)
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
    frequent = (yield Categories(counts, most)) if most else {}
    return Statistics(rows, means, deviations, _arrange(request, frequent))
