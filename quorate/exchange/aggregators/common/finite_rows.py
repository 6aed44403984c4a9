"""Checks that all robust aggregators share, and the screening of updates that are not finite.

A single NaN makes a sum NaN, and every comparison with it is false: a rule that sorts, or that selects the smallest
score, can be controlled by the worker that sent it. An update with NaN or infinity is therefore left out, and counts as
one of the f Byzantine ones. The rule continues with the others and a smaller f.

Most of ByzFL's aggregators fail on such an update, which is why Quorate has its own.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.exchange.aggregators import aggregator_name

BLOCK = 1 << 16
"""Coordinates of an update that are checked at once if its sum is not finite."""


def finite_rows(updates: Tensor) -> list[int]:
    """Return the indices of the rows of updates (n, d) whose entries are all finite.

    Every entry is read once and none is copied. If a row's sum is finite, all entries are, because infinity and NaN
    persist in a sum. Single entries are checked only if the sum is not finite, which large finite ones can cause.
    """
    wide = torch.promote_types(updates.dtype, torch.float32)
    sums = updates.sum(dim=1, dtype=wide).tolist()
    return [row for row, total in enumerate(sums) if _is_finite(total) or _all_finite(updates[row])]


def screen_updates(updates: Tensor, f: int) -> tuple[list[int], int]:
    """Return the indices of the finite rows of updates (n, d), and how many of them may still be Byzantine.

    Raises:
        RunError: naming the ranks, if more than f rows are not finite.
    """
    return without_missing(finite_rows(updates), len(updates), f)


def without_missing(rows: list[int], n: int, f: int) -> tuple[list[int], int]:
    """Return the finite rows and `f` reduced by the number of non-finite ones; raise a `RunError` if those exceed f."""
    missing = sorted(set(range(n)) - set(rows))
    if len(missing) > f:
        raise RunError(
            f"{len(missing)} of {n} updates are not finite, those of ranks {missing}, but f = {f}",
            f"find out why they send NaN or infinity, e.g. too large a learning rate, or set f = {len(missing)}",
        )
    return rows, f - len(missing)


def check(rule: Callable[..., Tensor], updates: Tensor, weights: Tensor | None, f: int) -> None:
    """Validate the arguments of a robust aggregation rule.

    Args:
        rule: the aggregator function, which declares its largest f by `withstands`; error messages name it.
        updates: the updates (n, d), of any float dtype.
        weights: the weights (n,), or None.
        f: the number of Byzantine updates, those that are not finite included.

    Raises:
        ValueError: if there are no updates, or the weights don't fit them.
        RunError: if f is negative, or larger than the rule's theorem allows for n updates.
    """
    check_updates(aggregator_name(rule), updates)
    if weights is not None:
        check_weights(aggregator_name(rule), weights, len(updates))
    check_f(rule, len(updates), f)


def check_updates(name: str, updates: Tensor) -> None:
    """Raise ValueError unless updates have shape (n, d) with n >= 1 and a float dtype."""
    if updates.dim() != 2 or len(updates) == 0 or not updates.is_floating_point():
        raise ValueError(
            f"{name} needs updates of shape (n, d) with n >= 1, of a float dtype; "
            f"got {tuple(updates.shape)} of {updates.dtype}"
        )


def check_weights(name: str, weights: Tensor, n: int) -> None:
    """Raise ValueError unless weights are n non-negative numbers with a finite, positive sum."""
    values = [float(weight) for weight in weights]
    if len(values) != n or min(values) < 0 or not 0 < sum(values) < float("inf"):
        raise ValueError(f"{name} needs {n} non-negative weights with a positive sum; got {values}")


def check_f(rule: Any, n: int, f: int) -> None:
    """Raise a `RunError` unless a rule tolerates f Byzantine updates among n; the hint gives the largest valid f."""
    max_f: int = rule.max_f(n)
    if 0 <= f <= max_f:
        return
    if max_f < 0:
        enough = next(more for more in range(n, 100 * (n + 1)) if rule.max_f(more) >= max(0, f))
        raise RunError(
            f"{aggregator_name(rule)} needs more than {n} updates", f"use at least {enough} workers for f = {f}"
        )
    raise RunError(
        f"{aggregator_name(rule)} withstands f = 0 .. {max_f} Byzantine updates of {n}, not f = {f}", f"set f = {max_f}"
    )


def _is_finite(number: float) -> bool:
    return number - number == 0.0


def _all_finite(row: Tensor) -> bool:
    return all(bool(block.isfinite().all()) for block in row.split(BLOCK))
