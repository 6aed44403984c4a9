"""MDA, minimum-diameter averaging: the mean of the n - f updates with the smallest diameter.

Source: El Mhamdi, Guerraoui, Guirguis, Hoang and Rouault, "Genuinely distributed Byzantine machine learning", PODC
2020.

A set of n - f updates has a diameter of at most t if the f others are a vertex cover of the graph whose edges are the
pairs farther apart than t. The smallest such t is found by bisection over the distances. Covers are found by a search
that branches on the vertex of largest degree: either it is in the cover, or all its neighbours are.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import islice

from torch import Tensor

from quorate.core.messages import Visibility
from quorate.exchange.aggregators import needs, withstands
from quorate.exchange.aggregators.common.distances import geometry, mean_of_selected

MOST = 5000
"""The largest number of sets of equal diameter that are compared."""


@needs(Visibility.INDIVIDUAL)
@withstands(lambda n: (n - 1) // 2)
def mda(updates: Tensor, weights: Tensor | None = None, *, f: int) -> Tensor:
    """Return the mean of the n - f updates with the smallest diameter, found exactly.

    Args:
        updates: (n, d), one row per worker, of any float dtype; half precision is computed in float32.
        weights: (n,), checked and otherwise ignored.
        f: the number of Byzantine updates, n >= 2f + 1. Updates that are not finite are left out, and count among
            them. The search takes milliseconds for tens of updates; its time grows exponentially with f if all
            distances are about equal.

    Returns:
        (d,), of the updates' dtype. Of several sets with the same diameter, the one with the smallest sum of squared
        distances, among the first `MOST` of them.

    Raises:
        ValueError: if there are no updates, or the weights don't fit them.
        RunError: if f is too large, or more than f updates are not finite.
    """
    found = geometry(mda, updates, weights, f)
    return mean_of_selected(updates, found.rows, least_diameter(found.squares, found.f))


def least_diameter(squares: Tensor, f: int) -> list[int]:
    """Select the m - f rows that form the set with the smallest diameter, given squared distances (m, m)."""
    table = squares.tolist()
    diameters = sorted({0.0, *squares.flatten().tolist()})
    place = bisect_left(diameters, True, key=lambda limit: next(covers(conflicts(table, limit), f), None) is not None)
    best, least = list[int](), float("inf")
    for cover in islice(covers(conflicts(table, diameters[place]), f), MOST):
        kept = drop_farthest(squares, [row for row in range(len(table)) if not cover >> row & 1], len(table) - f)
        spread = float(squares[kept][:, kept].sum())
        if spread < least:
            best, least = kept, spread
    return best


def conflicts(table: Sequence[Sequence[float]], limit: float) -> list[int]:
    """Return for every row a bitmask of the rows whose squared distance from it exceeds a limit."""
    return [sum(1 << other for other, square in enumerate(row) if square > limit) for row in table]


def covers(graph: list[int], size: int) -> Iterator[int]:
    """Yield vertex covers of at most `size` vertices, including all minimum ones.

    Args:
        graph: the neighbours of each vertex, as a bitmask.

    Yields:
        Each cover as a bitmask; a cover may occur several times.
    """
    degrees = [near.bit_count() for near in graph]
    edges, top = sum(degrees) // 2, max(degrees, default=0)
    if edges == 0:
        yield 0
        return
    if sum(sorted(degrees)[-size:] if size else ()) < edges:
        return
    vertex = degrees.index(top)
    for taken in (1 << vertex, graph[vertex]):
        if taken.bit_count() <= size:
            left = [0 if taken >> each & 1 else near & ~taken for each, near in enumerate(graph)]
            for rest in covers(left, size - taken.bit_count()):
                yield taken | rest


def drop_farthest(squares: Tensor, rows: list[int], number: int) -> list[int]:
    """Reduce `rows` to `number` rows by repeatedly dropping the one with the largest sum of squared distances."""
    while len(rows) > number:
        farthest = int(squares[rows][:, rows].sum(dim=1).argmax())
        rows = rows[:farthest] + rows[farthest + 1 :]
    return rows


EXAMPLES = (partial(mda, f=2), partial(mda, f=3), partial(mda, f=0))
