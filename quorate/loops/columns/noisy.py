"""The statistics of the pooled rows, from one sum with Gaussian noise, of which each party adds a share.

A numeric value is scaled to u in [-1, 1] by its public bounds, and adds (0, u, 2 u² - 1) to the sum; a missing one adds
(1, 0, 0). A category adds 1 to its count. A person's rows count as one together. So a person changes the sum by at most
sqrt(2 numeric columns + categorical columns).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import fsum, sqrt

import numpy as np
from numpy.typing import NDArray

from quorate.loops.columns.request import Request
from quorate.loops.columns.terms import OwnColumns, Stages, Statistics
from quorate.privacy.differential.randomness import Randomness, normal

_WORDS = 1 << 20  # in a unit; a term is rounded after it has its noise, which is far coarser
_SURE = 2.0  # deviations of the noise, from which on a count of missing values is believed


def find_deviation(request: Request, multiplier: float) -> float:
    """Return the deviation that the noise of each sum must have, in people."""
    return multiplier * sqrt(2 * len(request.numeric) + len(request.categorical))


def sum_columns(request: Request, own: OwnColumns, people: Sequence[int]) -> NDArray[np.float64]:
    """Return a party's sums without noise; the order of its rows changes none of their bits."""
    owners = np.asarray(people, dtype=np.int64)
    weights = 1 / np.bincount(owners)[owners]
    order = weights.argsort()
    sums = []
    for values, bounds in zip(own.numbers.values(), request.numeric.values(), strict=True):
        assert bounds is not None
        is_missing = np.isnan(values)
        scaled = (2 * (values[~is_missing] - bounds[0]) / (bounds[1] - bounds[0]) - 1).clip(-1, 1)
        present = weights[~is_missing]
        sums += [fsum(weights[is_missing]), fsum(present * scaled), fsum(present * (2 * scaled**2 - 1))]
    for names, listed in zip(own.categories.values(), request.categorical.values(), strict=True):
        assert listed is not None
        places = {name: place for place, name in enumerate((*listed, None))}
        indices = np.array([places[each] for each in names], dtype=np.int64)
        sums += np.bincount(indices[order], weights[order], len(places))[:-1].tolist()
    return np.array(sums, dtype=np.float64)


def _estimate(sums: Sequence[float], people: int, noise: float, bounds: tuple[float, float]) -> tuple[float, float]:
    """Return a column's mean and deviation."""
    missing, values, squares = sums
    count = max(people - missing if missing > _SURE * noise else people, noise)
    mean = min(1.0, max(-1.0, values / count))
    # A variance below its own noise would blow the column up.
    variance = min(1.0, max((squares / count + 1) / 2 - mean**2, noise / count / 2))
    half = (bounds[1] - bounds[0]) / 2
    return bounds[0] + half * (mean + 1), half * sqrt(variance)


def compute_with_noise(
    request: Request, own: OwnColumns, people: Sequence[int], multiplier: float, pay: Callable[[], Randomness]
) -> Stages:
    """Yield the stage of one party, given the person of each row.

    Args:
        pay: Records the sum in the ledger, and returns the source of its noise.
    """
    assert request.privacy is not None
    sums = sum_columns(request, own, people)
    share = find_deviation(request, multiplier) / sqrt(request.workers - request.privacy.colluding)
    noise = share * normal(len(sums), pay())
    words = np.rint((sums + noise) * _WORDS).astype(np.int64)
    total = yield np.concatenate([np.array([own.rows, len(set(people))], dtype=np.int64), words])
    rows, all_people = total[:2].tolist()
    remaining = iter((total[2:] / _WORDS).tolist())
    result = Statistics(rows, {}, {}, {})
    for name, bounds in request.numeric.items():
        assert bounds is not None
        column = [next(remaining) for _ in range(3)]
        result.means[name], result.deviations[name] = _estimate(
            column, all_people, share * sqrt(request.workers), bounds
        )
    for name, listed in request.categorical.items():
        result.counts[name] = {each: max(0, round(next(remaining))) for each in listed or ()}
    return result
