"""SMEA, smallest maximum eigenvalue averaging: the mean of the n - f updates with the smallest maximum variance.

Source: Allouah, Guerraoui, Gupta, Pinot and Stephan, "On the privacy-robustness-utility trilemma in distributed
learning", ICML 2023.

The variance of a set is maximal along the principal eigenvector of its covariance. All sets of n - f updates are
compared, but few eigenvalues are computed. Along a given direction, a set's variance is a sum over the f excluded
updates, and a lower bound of its largest eigenvalue. Each computed eigenvector is such a direction, and excludes most
sets that are worse than the best so far.
"""

from __future__ import annotations

from functools import partial
from math import comb, inf

import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.messages import Visibility
from quorate.exchange.aggregators import needs, withstands
from quorate.exchange.aggregators.common.cache_blocks import one_thread
from quorate.exchange.aggregators.common.distances import geometry, mean_of_selected

MOST = 2_000_000
"""The largest number of sets that are compared."""
EXACT = 2_000
"""The number of sets up to which the best one is found exactly, for any tolerance."""
AT_ONCE = 16
"""The number of sets whose eigenvalues are computed together."""


@needs(Visibility.INDIVIDUAL)
@withstands(lambda n: (n - 1) // 2)
def smea(updates: Tensor, weights: Tensor | None = None, *, f: int, tolerance: float = 0.05) -> Tensor:
    """Return the mean of the n - f updates whose covariance has the smallest maximum eigenvalue.

    Args:
        updates: (n, d), one row per worker, of any float dtype; half precision is computed in float32.
        weights: (n,), checked and otherwise ignored.
        f: the number of Byzantine updates, n >= 2f + 1. Updates that are not finite are left out, and count among
            them. There are n! / (f! (n - f)!) sets to choose from, at most 2,000,000.
        tolerance: if there are more than 2,000 sets, the eigenvalue of the selected one may exceed the smallest one by
            this fraction. If updates vary about equally along all directions, this saves minutes.

    Returns:
        (d,), of the updates' dtype.

    Raises:
        ValueError: if there are no updates, or the weights don't fit them.
        RunError: if f is too large, there are too many sets, or more than f updates are not finite.
    """
    if len(updates) > 1 and 0 <= f <= (len(updates) - 1) // 2 and comb(len(updates), f) > MOST:
        raise RunError(
            f"smea with f = {f} would compare {comb(len(updates), f):,} sets of {len(updates) - f} of {len(updates)} "
            f"updates, more than the limit of {MOST:,}",
            'set name = "caf", which also bounds the variance along all directions, in less time',
        )
    found = geometry(smea, updates, weights, f)
    with one_thread():
        chosen = least_eigenvalue(found.gram, found.f, tolerance)
    return mean_of_selected(updates, found.rows, chosen)


def least_eigenvalue(gram: Tensor, f: int, tolerance: float) -> list[int]:
    """Select the m - f rows whose scatter matrix has the smallest maximum eigenvalue, up to a tolerance.

    Args:
        gram: the inner products (m, m) of the rows, relative to any point.
        f: the number of excluded rows.
        tolerance: see `smea`.
    """
    m = len(gram)
    gram = gram / gram.diagonal().max().clamp_min(1e-300)
    slack = 1.0 if comb(m, f) <= EXACT else 1 + tolerance
    best, least, directions = greedy(gram, f)
    excluded = enumerate_subsets(m, f)
    bounds = torch.zeros(excluded.shape[1], dtype=torch.float64, device="cpu")
    while True:
        for direction in directions:
            torch.maximum(bounds, variance_along(direction, excluded), out=bounds)
            left = (bounds * slack < least).nonzero()[:, 0]
            if len(left) < len(bounds):
                excluded, bounds = excluded[:, left], bounds[left]
        if not len(bounds):
            return best.tolist()
        first = bounds.topk(min(AT_ONCE, len(bounds)), largest=False).indices
        kept = torch.stack([complement_indices(m, each) for each in excluded[:, first].T])
        values, directions = principal_components(gram, kept)
        bounds[first] = inf
        winner = int(values.argmin())
        if float(values[winner]) < least:
            best, least = kept[winner], float(values[winner])


def greedy(gram: Tensor, f: int) -> tuple[Tensor, float, Tensor]:
    """Exclude f of m rows one by one: always the one that deviates most along the direction of largest variance.

    Returns:
        the remaining rows (m - f,), the largest eigenvalue of their scatter matrix, and the positions of all rows along
        the principal eigenvectors of all steps (f + 1, m); see `principal_components`.
    """
    kept, directions = torch.arange(len(gram), device="cpu"), list[Tensor]()
    for _ in range(f):
        directions.append(principal_components(gram, kept[None])[1][0])
        positions = directions[-1][kept]
        kept = kept[torch.arange(len(kept), device="cpu") != (positions - positions.mean()).abs().argmax()]
    values, last = principal_components(gram, kept[None])
    return kept, float(values), torch.stack([*directions, last[0]])


def complement_indices(m: int, excluded: Tensor) -> Tensor:
    """Return the indices below m except the excluded ones, ascending."""
    kept = torch.ones(m, dtype=torch.bool, device="cpu")
    kept[excluded.long()] = False
    return kept.nonzero()[:, 0]


def enumerate_subsets(m: int, f: int) -> Tensor:
    """Return all f-element subsets of range(m), one per column: shape (f, m! / f! (m - f)!), int32."""
    columns = torch.zeros(0, 1, dtype=torch.int32, device="cpu")
    for size in range(f):
        last = columns[-1] if size else torch.full((1,), -1, dtype=torch.int32, device="cpu")
        more = m - f + size - last
        ends = more.cumsum(0)
        each = torch.arange(len(last), device="cpu").repeat_interleave(more)
        step = torch.arange(int(ends[-1]), device="cpu") - (ends - more)[each]
        columns = torch.cat([columns[:, each], (last[each] + 1 + step)[None].int()])
    return columns


def variance_along(positions: Tensor, excluded: Tensor) -> Tensor:
    """Return for each of s row subsets the sum (s,) of squared deviations from its mean along one direction.

    Args:
        positions: the rows' projections (m,) onto the direction.
        excluded: the rows (f, s) that each subset leaves out.
    """
    positions = positions - positions.mean()
    lost, squares = torch.zeros(2, excluded.shape[1], dtype=torch.float64, device="cpu").unbind()
    for column in excluded:
        value = positions.index_select(0, column)
        lost += value
        squares.addcmul_(value, value)
    mean_squared = lost.square_().div_(len(positions) - len(excluded))
    return (positions @ positions) - squares - mean_squared


def principal_components(gram: Tensor, kept: Tensor) -> tuple[Tensor, Tensor]:
    """Return for each row subset its scatter matrix's top eigenvalue, and all rows' projections on that eigenvector.

    Args:
        gram: the inner products (m, m) of all rows.
        kept: the row indices (s, k) of s subsets.

    Returns:
        The eigenvalues (s,) and the projections (s, m).
    """
    among = gram[kept[:, :, None], kept[:, None, :]]
    mean = among.mean(dim=1, keepdim=True)
    values, vectors = torch.linalg.eigh(among - mean - mean.mT + mean.mean(dim=2, keepdim=True))
    largest, vector = values[:, -1].clamp_min(1e-300), vectors[:, :, -1:]
    vector = (vector - vector.mean(dim=1, keepdim=True)) * largest[:, None, None].rsqrt()
    return largest, (gram[kept].mT @ vector)[:, :, 0]


EXAMPLES = (partial(smea, f=2), partial(smea, f=3), partial(smea, f=0))
