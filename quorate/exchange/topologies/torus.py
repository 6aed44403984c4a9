"""A torus: a grid whose rows and columns are rings; every worker has four neighbours.

Rank r is in row r // columns and column r % columns. In a row or column of two, both neighbours are the same worker. A
torus with one row is a ring.

Source: Xiao and Boyd, "Fast linear iterations for distributed averaging", Systems and Control Letters 53(1), 2004, for
mixing on such graphs; its spectrum is that of a Kronecker sum of two rings.
"""

from __future__ import annotations

from functools import lru_cache
from math import isqrt

from quorate.core.errors import RecipeError
from quorate.exchange.topologies import Neighbors, periodic, regular


@periodic(1)
def torus(rank: int, size: int, step: int, *, rows: int | None = None, columns: int | None = None) -> Neighbors:
    """Return the workers above, below, left and right, and the worker itself, with equal weights.

    Args:
        rows: number of rows; by default size / columns. If neither is given, the largest divisor of size up to its
            square root, so a prime number of workers has one row.
        columns: number of columns; by default size / rows.

    Raises:
        RecipeError: if rows * columns is not the number of workers.
    """
    return _cached_neighbors(rank, size, rows, columns)


def shape(size: int, rows: int | None = None, columns: int | None = None) -> tuple[int, int]:
    """Validate a torus's rows and columns for `size` workers, fill in the missing ones, and return both."""
    nearest = next(divisor for divisor in range(isqrt(size), 0, -1) if size % divisor == 0)
    for name, given in (("rows", rows), ("columns", columns)):
        if given is not None and (given < 1 or size % given):
            raise RecipeError(
                f"a torus of {size} workers can't have {name} = {given}: it does not divide {size}",
                f"{name} = {nearest}",
            )
    chosen = rows or (size // columns if columns else nearest)
    if columns is not None and chosen * columns != size:
        raise RecipeError(
            f"a torus of {chosen} rows and {columns} columns has {chosen * columns} workers, not {size}",
            f"set rows = {chosen} only",
        )
    return chosen, size // chosen


@lru_cache(maxsize=2**16)
def _cached_neighbors(rank: int, size: int, rows: int | None, columns: int | None) -> Neighbors:
    """Return uniform mixing weights for a rank and its left, right, upper and lower neighbours."""
    height, width = shape(size, rows, columns)
    row, column = divmod(rank, width)
    left_and_right = [row * width + (column + shift) % width for shift in (-1, 1)]
    return regular(rank, left_and_right + [(row + shift) % height * width + column for shift in (-1, 1)])
