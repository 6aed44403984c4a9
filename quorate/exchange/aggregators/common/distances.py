"""Pairwise distances and inner products of updates, and weighted sums: the basis of rules that compare whole updates.

The Gram matrix of all updates comes from one pass over blocks of coordinates. Each update is taken relative to a
central one, multiplied in its own precision and added up in float64, always in the same order. A squared distance is a
difference of Gram entries. For pairs that are so close that the difference would lose its digits, it is recomputed in
float64, relative to an update nearby.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from math import frexp, inf, ldexp
from statistics import median

import torch
from torch import Tensor

from quorate.exchange.aggregators.common.cache_blocks import compute_dtype, in_blocks, one_thread, one_thread_each
from quorate.exchange.aggregators.common.finite_rows import check, finite_rows, without_missing

LENGTH = 1 << 13
"""Coordinates per matrix product."""
STRIPES = 16
"""The number of coordinate ranges that are summed separately; also the largest useful number of threads."""
SAMPLE = 4, 1 << 9
"""The number of runs of coordinates, and their length, from which the central update is estimated."""
NEAR = {torch.float32: 2.0**-6, torch.float64: 2.0**-20}
"""Squared distances below this fraction of the two squared norms are recomputed."""
SMALLEST = {torch.float32: 1e-30, torch.float64: 1e-280}
"""Mean squares below which squares may have underflowed."""
FARTHEST = 1e140
"""The largest norm of an update relative to the others for which its square can be computed."""
THINNEST = 1e-30
"""The weight below which float32 loses precision."""


@dataclass(frozen=True)
class Geometry:
    """The pairwise inner products and distances of the finite updates.

    Args:
        rows: the indices of the m finite updates among all updates.
        f: the number of these that may be Byzantine.
        gram: (m, m), float64 on the CPU: inner products of the updates relative to the one at `center`.
        squares: (m, m), float64 on the CPU: squared distances.
        center: the index in `rows` of the update that serves as the origin.
        dtype: the precision in which each block's inner products are computed.
        factors: (m,), float64: the scale factor of each update; less than `unit` if the update is extremely large.
        unit: the scale factor of all other updates, a power of two.
    """

    rows: list[int]
    f: int
    gram: Tensor
    squares: Tensor
    center: int
    dtype: torch.dtype
    factors: Tensor
    unit: float = 1.0

    @property
    def clip_factors(self) -> Tensor:
        """The factors (m,) by which updates are clipped: 1, except for extremely large updates."""
        return self.factors / self.unit

    @property
    def clipped(self) -> bool:
        """Whether any update is so large that it was clipped."""
        return bool((self.factors < self.unit).any())


def geometry(rule: Callable[..., Tensor], updates: Tensor, weights: Tensor | None, f: int) -> Geometry:
    """Validate a robust rule's arguments, drop non-finite updates, and compute the others' pairwise distances.

    Args:
        rule: the aggregator function that calls this; see `check`.
        updates: the updates (n, d), of any float dtype.
        weights: the weights (n,) or None; they are only validated.
        f: the number of Byzantine updates.

    Raises:
        ValueError: if there are no updates, or the weights don't fit them.
        RunError: if the rule's theorem does not allow f, or more than f updates are not finite.
    """
    check(rule, updates, weights, f)
    updates = updates.detach()
    return refine_close_distances(updates, compute_rough_geometry(updates, f))


def compute_rough_geometry(updates: Tensor, f: int) -> Geometry:
    """Compute the `Geometry` of the finite rows of updates (n, d); small distances are still imprecise."""
    n, d = updates.shape
    wide = compute_dtype(updates)
    rows, center = list(range(n)), central_row(updates)
    gram = inner_products(updates, rows, center, wide)
    if not bool(gram.diagonal().isfinite().all()):
        rows, f = without_missing(finite_rows(updates), n, f)
        places = torch.tensor(rows, device="cpu")
        gram = gram[places][:, places]
    whole = center in rows and bool(gram.diagonal().isfinite().all())
    if whole and float(gram.diagonal().median()) >= d * SMALLEST[wide]:
        ones = torch.ones(len(rows), dtype=torch.float64, device="cpu")
        return Geometry(rows, f, gram, squared_distances(gram), rows.index(center), wide, ones)
    return compute_rescaled_geometry(updates, rows, f)


def compute_rescaled_geometry(updates: Tensor, rows: list[int], f: int) -> Geometry:
    """Compute the `Geometry` of rows whose squares overflow or underflow, in float64, scaled so most are about 1.

    All distances are multiplied by the same power of two, which changes no comparison and no weight.
    """
    peaks = [max(map(abs, map(float, updates[row].aminmax()))) if updates.shape[1] else 0.0 for row in rows]
    typical = median(peaks) or max(peaks)
    unit = ldexp(1.0, -max(-1000, min(1000, frexp(typical)[1])))
    factors = torch.tensor(
        [min(unit, FARTHEST / peak) if peak else unit for peak in peaks], dtype=torch.float64, device="cpu"
    )
    center = sorted(range(len(rows)), key=peaks.__getitem__)[(len(rows) - 1) // 2]
    gram = inner_products(updates, rows, rows[center], torch.float64, factors.tolist())
    found = Geometry(rows, f, gram, squared_distances(gram), center, torch.float64, factors, unit)
    return (
        found if found.clipped else recenter_geometry(updates, found, int(found.squares.median(dim=1).values.argmin()))
    )


def recenter_geometry(updates: Tensor, found: Geometry, center: int) -> Geometry:
    """Return the geometry with inner products relative to another row; squared distances don't change."""
    if center == found.center:
        return found
    factors = None if bool((found.factors == 1).all()) else found.factors.tolist()
    gram = inner_products(updates, found.rows, found.rows[center], found.dtype, factors)
    return replace(found, gram=gram, center=center)


def inner_products(
    updates: Tensor, rows: Sequence[int], center: int, dtype: torch.dtype, factors: Sequence[float] | None = None
) -> Tensor:
    """Return the Gram matrix (m, m) of m rows of updates after subtracting one of them, in float64 on the CPU.

    The bits don't depend on the number of threads.

    Args:
        updates: the updates, of shape (n, d).
        rows: the indices of the m rows.
        center: the row that is subtracted, one of `rows`.
        dtype: the precision of the products of blocks.
        factors: the factors (m,) by which the rows are multiplied first.
    """
    m, d = len(rows), updates.shape[1]
    stripe = max(1, -(-d // (STRIPES * LENGTH))) * LENGTH
    sums: dict[int, Tensor] = {}
    at_once = list(rows) == list(range(len(updates))) and updates.dtype == dtype and factors is None

    def work(stripes: Sequence[slice]) -> None:
        """Compute the partial Gram matrix of each given range of coordinates."""
        buffer = torch.empty(m, min(LENGTH, d), dtype=dtype, device=updates.device)
        for each in stripes:
            total = torch.zeros(m, m, dtype=torch.float64, device=updates.device)
            for first in range(each.start, each.stop, LENGTH):
                block = updates[:, first : min(first + LENGTH, each.stop)]
                relative = buffer[:, : block.shape[1]]
                if at_once:
                    torch.sub(block, block[center], out=relative)
                else:
                    for place, row in enumerate(rows):
                        relative[place].copy_(block[row]).mul_(1.0 if factors is None else factors[place])
                    relative -= relative[rows.index(center)].clone()
                total += relative @ relative.T
            sums[each.start] = total.cpu()

    in_blocks(updates, one_thread_each(work), stripe)
    total = torch.zeros(m, m, dtype=torch.float64, device="cpu")
    for start in sorted(sums):
        total += sums[start]
    return (total + total.T) / 2


def squared_distances(gram: Tensor) -> Tensor:
    """Return squared distances (m, m) from inner products (m, m)."""
    squares = gram.diagonal()
    return (squares[:, None] + squares - 2 * gram).clamp_min_(0).fill_diagonal_(0)


def refine_close_distances(updates: Tensor, found: Geometry) -> Geometry:
    """Recompute the distances between rows that are close to one another, in float64.

    Each group of close rows is taken relative to one of its members. Each pass leaves fewer rows to refine.
    """
    squares, todo = found.squares.clone(), [(list(range(len(found.rows))), found.gram, NEAR[compute_dtype(updates)])]
    while todo and not found.clipped:
        members, gram, near = todo.pop()
        norms = gram.diagonal()
        close = squared_distances(gram) < near * (norms[:, None] + norms)
        for group in connected_groups(close.tolist()):
            some = torch.tensor([members[place] for place in group], device="cpu")
            among, rows = squares[some][:, some], [found.rows[place] for place in some.tolist()]
            central = rows[int(among.sum(dim=1).argmin())]
            precise = inner_products(updates, rows, central, torch.float64, [found.unit] * len(rows))
            squares[some[:, None], some] = torch.where(close[group][:, group], squared_distances(precise), among)
            todo.append((some.tolist(), precise, NEAR[torch.float64]))
    return replace(found, squares=squares)


def connected_groups(close: Sequence[Sequence[bool]]) -> list[list[int]]:
    """Return the connected components with at least two members, given a boolean adjacency matrix."""
    left, groups = set(range(len(close))), []
    while left:
        group = [left.pop()]
        for place in group:
            near = [other for other in left if close[place][other]]
            left.difference_update(near)
            group += near
        if len(group) > 1:
            groups.append(sorted(group))
    return groups


def central_row(updates: Tensor) -> int:
    """Return a row that is close to most others, estimated from a sample of coordinates."""
    runs, length = SAMPLE
    d = updates.shape[1]
    starts = [0] if d <= runs * length else [d // runs * run for run in range(runs)]
    width = d if d <= runs * length else length
    sample = torch.cat([updates[:, start : start + width] for start in starts], dim=1).double()
    with one_thread():
        squares = squared_distances(sample @ sample.T)
    return int(squares.nan_to_num(nan=inf).median(dim=1).values.argmin())


def weighted_sum(updates: Tensor, rows: Sequence[int], weights: Sequence[float]) -> Tensor:
    """Return the weighted sum (d,) of finite rows of updates (n, d), in their dtype; each weight is at most 1.

    The bits don't depend on the number of threads.
    """
    used = [(row, weight) for row, weight in zip(rows, weights, strict=True) if weight]
    wide = compute_dtype(updates)
    dtype = wide if all(weight >= THINNEST for _, weight in used) else torch.float64
    updates = updates.detach()
    result = updates.new_zeros(updates.shape[1])
    factors = torch.zeros(len(updates), dtype=dtype, device=updates.device)
    for row, weight in used:
        factors[row] = weight
    at_once = len(rows) == len(updates) and dtype == updates.dtype and updates.stride(1) == 1

    def work(blocks: Sequence[slice]) -> None:
        """Compute the weighted sum for the given blocks of coordinates."""
        for block in blocks:
            if at_once:
                torch.mv(updates[:, block].T, factors, out=result[block])
                continue
            total = torch.zeros_like(result[block], dtype=dtype)
            for row, weight in used:
                total.add_(updates[row, block].to(dtype), alpha=weight)
            result[block] = total

    in_blocks(updates, one_thread_each(work))
    return result


def mean_of_selected(updates: Tensor, rows: Sequence[int], selected: Sequence[int]) -> Tensor:
    """Return the mean (d,) of the updates at the `selected` positions in `rows`, the indices of the finite updates."""
    share, places = 1 / len(selected), set(selected)
    return weighted_sum(updates, rows, [share if place in places else 0.0 for place in range(len(rows))])
