"""Pre-aggregators: functions that mix, bucket or clip the updates of several workers before they are aggregated.

A pre-aggregator is a function in a file of its name, `(updates: (n, d), *, f: int, ...) -> (m, d)`, which changes none
of its arguments. Those that `quorate.exchange.aggregators.given` declares are passed in every round. In a recipe, each
has a table [[pre_aggregator]]; they are applied in that order, before [aggregator].
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Protocol

from torch import Tensor


class PreAggregator(Protocol):
    """A function that transforms the workers' updates before they are aggregated."""

    def __call__(self, updates: Tensor) -> Tensor:
        """Return the updates (m, d) to aggregate, from the updates (n, d) of the workers."""


def changes_rows[F: Callable[..., Tensor]](rows: Callable[..., int]) -> Callable[[F], F]:
    """Declare that a pre-aggregator's output rows are not individual workers'; `rows(n, **settings)` is their count."""

    def declare(pre_aggregator: F) -> F:
        """Attach `rows`, the function that counts output rows, to the pre-aggregator."""
        pre_aggregator.rows = rows  # type: ignore[attr-defined]
        return pre_aggregator

    return declare


def rows_after(pre_aggregator: Any, n: int) -> int | None:
    """Return how many rows a pre-aggregator makes of n updates; None if it keeps one per worker, in order."""
    settings: dict[str, Any] = {}
    while isinstance(pre_aggregator, partial):
        settings = {**pre_aggregator.keywords, **settings}
        pre_aggregator = pre_aggregator.func
    rows = getattr(pre_aggregator, "rows", None)
    return None if rows is None else int(rows(n, **settings))
