"""Geometric median: the point with the smallest sum of Euclidean distances to all updates.

Source: Weiszfeld, "Sur le point pour lequel la somme des distances de n points donnes est minimum", 1937; at updates
themselves, Vardi and Zhang, "The multivariate L1-median and associated data depth", PNAS 97(4), 2000; as an aggregator,
Chen, Su and Xu, "Distributed statistical machine learning in adversarial settings", POMACS 1(2), 2017.

It is a convex combination of the updates, so that it can be computed as their weights, from inner products only.
Weiszfeld's and Newton's steps alternate, whichever is better, until the gradient shows that no point is better by more
than 1e-12 of the sum.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from math import sqrt
from typing import Annotated

import torch
from torch import Tensor

from quorate.core.log import print_once
from quorate.core.messages import Visibility
from quorate.core.registry import ADDED
from quorate.exchange.aggregators import given, needs, withstands
from quorate.exchange.aggregators.common.cache_blocks import one_thread
from quorate.exchange.aggregators.common.distances import NEAR, Geometry, geometry, recenter_geometry, weighted_sum

TOLERANCE = 1e-12
"""The relative difference of the sum of distances from the minimum at which the iteration stops."""
STEPS = 200
"""The largest number of steps; about ten are usual."""


@needs(Visibility.INDIVIDUAL)
@withstands(lambda n: (n - 1) // 2)
@given("tensors")
def geometric_median(
    updates: Tensor,
    weights: Tensor | None = None,
    *,
    f: int,
    per_tensor: Annotated[bool, ADDED] = False,
    tensors: Sequence[slice] | None = None,
) -> Tensor:
    """Return the point with the smallest sum of Euclidean distances to the updates.

    Args:
        updates: (n, d), one row per worker, of any float dtype; half precision is computed in float32.
        weights: (n,), checked and otherwise ignored.
        f: the number of Byzantine updates, n >= 2f + 1. Updates that are not finite are left out, and count among them.
            f has no other effect on the result.
        per_tensor: take a separate median for each of the model's parameter tensors, as the baseline of DRACO does.
            Running statistics count as one tensor, and so does a message that is not laid out as a model's parameters;
            the run says so.
        tensors: the consecutive entries of each tensor; None if the updates count as one tensor.

    Returns:
        (d,), of the updates' dtype. If several points are equally good, as between the two middle ones of an even
        number on a line, the mean of the updates among them.

    Raises:
        ValueError: if there are no updates, or the weights don't fit them.
        RunError: if f is too large, or more than f updates are not finite.
    """
    if per_tensor and tensors is not None:
        return torch.cat([geometric_median(updates[:, entries], weights, f=f) for entries in tensors])
    if per_tensor:
        print_once(
            f"geometric_median has `per_tensor`, but takes one median of {updates.shape[1]:,} entries: they are running"
            " statistics, or the program does not say which tensors they belong to"
        )
    found = center_at_medoid(updates, geometry(geometric_median, updates, weights, f))
    with one_thread():
        shares = weights_of_median(found)
    return weighted_sum(updates, found.rows, (shares * found.clip_factors).tolist())


def center_at_medoid(updates: Tensor, found: Geometry) -> Geometry:
    """Return the geometry recentred on the update with the smallest sum of distances to the others."""
    for _ in found.rows:
        best = int(cost_at_updates(found).argmin())
        if best == found.center:
            break
        found = recenter_precisely(updates, found, best)
    return found


def recenter_precisely(updates: Tensor, found: Geometry, best: int) -> Geometry:
    """Recentre the geometry on update `best`; recompute the products if close neighbours would lose precision."""
    gram, norms = found.gram, found.gram.diagonal()
    close = found.squares[best] < NEAR[torch.float32] * (norms + norms[best])
    close[best] = False
    if bool(close.any()):
        return recenter_geometry(updates, found, best)
    with_best = gram[best]
    gram = gram - with_best - with_best[:, None] + with_best[best]
    gram[best] = gram[:, best] = 0
    return replace(found, gram=gram, center=best)


def cost_at_updates(found: Geometry) -> Tensor:
    """Return for each update (m,) the sum of all distances to it, minus the sum of all distances to the center."""
    norms = found.gram.diagonal()
    sums = found.squares.sqrt() + norms.sqrt()
    return ((norms[:, None] - 2 * found.gram) / sums.clamp_min(1e-300)).sum(dim=1)


def cost(gram: Tensor, shares: Tensor) -> float:
    """Return the sum of the updates' distances to their weighted mean, minus the sum of their distances to the center.

    The difference between a distance r and the distance l to the center is computed as (r^2 - l^2) / (r + l), which
    stays exact for a huge update.
    """
    with_mean, norms = gram @ shares, gram.diagonal()
    differences = shares @ with_mean - 2 * with_mean
    distances = (norms + differences).clamp_min(0).sqrt()
    return float((differences / (distances + norms.sqrt()).clamp_min(1e-300)).sum())


def weights_of_median(found: Geometry) -> Tensor:
    """Return the weights (m,), summing to 1, for which the weighted mean of the updates is their geometric median.

    The inner products must be relative to the update with the smallest sum of distances to the others.
    """
    gram, best = found.gram, found.center
    m, distances = len(gram), gram.diagonal().clamp_min(0).sqrt()
    coincide = distances == 0
    inverse = torch.where(coincide, 0.0, 1 / distances.clamp_min(1e-300))
    pull, held = sqrt(max(0.0, float(inverse @ gram @ inverse))), float(coincide.sum())
    if (pull - held) * 2 / m <= TOLERANCE:
        equal = (cost_at_updates(found) <= TOLERANCE * m * distances).double()
        return equal / equal.sum()
    # From here on the sum of distances is smaller than at any update, so that no iterate coincides with one.
    shares = inverse / inverse.sum() * (1 - held / pull)
    shares[best] += held / pull
    closest, least = shares, float("inf")
    for _ in range(STEPS):
        with_mean = gram @ shares
        inner = gram - with_mean - with_mean[:, None] + shares @ with_mean
        distances = inner.diagonal().clamp_min(1e-300).sqrt()
        inverse = 1 / distances
        gradient = inverse - inverse.sum() * shares
        bound = sqrt(max(0.0, float(gradient @ gram @ gradient))) * 2 / m
        if bound < least:
            closest, least = shares, bound
        if bound <= TOLERANCE:
            break
        newton = newton_step(inner, shares, distances)
        weiszfeld = inverse / inverse.sum()
        shares = newton if cost(gram, newton) <= cost(gram, weiszfeld) else weiszfeld
    return closest


def newton_step(inner: Tensor, shares: Tensor, distances: Tensor) -> Tensor:
    """Take one Newton step towards the geometric median, and return the new point as weights (m,) of the updates.

    The Hessian at y, sum_i (I - u_i u_i') / r_i with unit vectors u_i to the updates, is inverted on their span by
    the Woodbury formula.

    Args:
        inner: the inner products (m, m) relative to the current point y.
        shares: the weights (m,) whose weighted mean is y.
        distances: the distances r (m,) from y to the updates.
    """
    inverse = 1 / distances
    total = inverse.sum()
    cosines = inverse[:, None] * inner * inverse
    system = torch.diag(distances * total * (1 + 1e-13)) - cosines
    scale = (distances * total).rsqrt()
    right = scale * cosines.sum(dim=1)
    # The default driver's pivots, and with them its last bits, depend on uninitialised memory.
    solution: Tensor = torch.linalg.lstsq(scale[:, None] * system * scale, right[:, None], driver="gels").solution[:, 0]
    change = (1 + scale * solution) * inverse / total
    return shares + change - change.sum() * shares


EXAMPLES = (partial(geometric_median, f=3), partial(geometric_median, f=0))
