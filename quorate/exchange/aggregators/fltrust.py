"""FLTrust: updates are weighted by their cosine similarity to a trusted update, and scaled to its norm.

Source: Cao, Fang, Liu and Gong, "FLTrust: Byzantine-robust federated learning via trust bootstrapping", NDSS 2021,
algorithm 2. There, the server computes the trusted update on a small, clean root data set. Here, a worker computes it.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated

from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.messages import Visibility
from quorate.core.registry import ADDED
from quorate.exchange.aggregators import needs, trusts, withstands
from quorate.exchange.aggregators.common.cache_blocks import norms
from quorate.exchange.aggregators.common.distances import weighted_sum
from quorate.exchange.aggregators.common.finite_rows import check, screen_updates


@needs(Visibility.INDIVIDUAL)
@withstands(lambda n: n - 1)
@trusts("own", count_own=True)
def fltrust(
    updates: Tensor, weights: Tensor | None = None, *, f: int, own: int = 0, count_own: Annotated[bool, ADDED] = False
) -> Tensor:
    """Return the mean of the other updates, scaled to the trusted one's length, weighted by their cosine with it.

    Updates that point away from the trusted one have no weight; if all do, the result is the trusted update. The result
    is never longer than the trusted update and never points away from it, so that any number of Byzantine workers can
    slow down the training, but not reverse it. The trusted worker's data should be a sample of all data: if it lacks
    classes, the workers that have them get little weight.

    Args:
        updates: (n, d), one row per worker, of any float dtype; half precision is computed in float32.
        weights: (n,), checked and otherwise ignored.
        f: the number of Byzantine updates, up to n - 1; only checked. Updates that are not finite are left out, and
            count among them.
        own: the trusted row, 0 .. n - 1; in a recipe, the trusted worker's rank. If it is Byzantine, the result can be
            arbitrary. In gossip, each worker trusts its own row instead.
        count_own: whether the trusted update is part of the mean, with its cosine of 1. If workers' data differ, it
            then outweighs all others. In gossip it always is, because a worker must not discard its own parameters.

    Returns:
        (d,), of the updates' dtype.

    Raises:
        ValueError: if there are no updates, the weights don't fit them, or own is out of range.
        RunError: if f is too large, more than f updates are not finite, or the trusted one is not.
    """
    check(fltrust, updates, weights, f)
    n = len(updates)
    if not 0 <= own < n:
        raise ValueError(f"fltrust needs own = 0 .. {n - 1}, the trusted row of {n}; got {own}")
    rows, _ = screen_updates(updates, f)
    if own not in rows:
        raise RunError(
            f"the update of rank {own}, which fltrust trusts, is not finite",
            "find out why it sends NaN or infinity, e.g. too large a learning rate",
        )
    lengths = norms(updates, rows)
    trusted = lengths[rows.index(own)]
    cosines = [
        float(count_own) if row == own else _cosine(updates[row], updates[own], length, trusted)
        for row, length in zip(rows, lengths, strict=True)
    ]
    total = sum(cosines)
    if not total:
        return updates[own].clone()
    shares = [
        cosine / total * (trusted / length if length else 0.0) for cosine, length in zip(cosines, lengths, strict=True)
    ]
    return weighted_sum(updates, rows, shares)


def _cosine(one: Tensor, other: Tensor, length: float, of_other: float) -> float:
    """Return the cosine of the angle between two vectors (d,) of known lengths; 0 if it is negative."""
    if not length or not of_other:
        return 0.0
    return max(0.0, float((one.double() / length) @ (other.double() / of_other)))


EXAMPLES = (partial(fltrust, f=2), partial(fltrust, f=3, own=1))
