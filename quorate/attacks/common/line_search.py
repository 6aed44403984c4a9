"""Search for the most harmful magnitude of a forged update, against a known aggregation rule.

Source: Shejwalkar and Houmansadr, "Manipulating the Byzantine: optimizing model poisoning attacks and defenses for
federated learning", NDSS 2021, attacks that know the aggregator. There the magnitude is the largest that the rule
accepts, here the one that moves the aggregate furthest.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from math import isfinite
from typing import Annotated, Any, ClassVar

from pydantic import Field
from torch import Tensor

from quorate.attacks import AdversaryView, Attack
from quorate.core.errors import QuorateError, RecipeError
from quorate.core.registry import component_name
from quorate.exchange.aggregators import Aggregator, runtime_arguments

Evaluations = Annotated[int, Field(ge=2, le=1000)]
Most = Annotated[float, Field(gt=0, allow_inf_nan=False)]
_RANGE = 1000  # the largest magnitude tried over the smallest


@dataclass(frozen=True)
class SearchingAttack(Attack):
    """Base class of attacks that search for the most harmful magnitude; see `most_harmful`."""

    most: Most = 10.0
    evaluations: Evaluations = 16
    alike: ClassVar[bool] = True

    def __post_init__(self) -> None:
        name = component_name(self)
        if not 0 < self.most < float("inf"):
            raise RecipeError(f"{name} needs a positive `most`, got {self.most}", "most = 10.0")
        if self.evaluations < 2:
            raise RecipeError(f"{name} needs at least 2 evaluations, got {self.evaluations}", "evaluations = 16")


def most_harmful(
    view: AdversaryView, center: Tensor, forged: Callable[[float], Tensor], most: float, evaluations: int
) -> Tensor:
    """Return the forged update that moves the aggregate furthest from the honest mean.

    Half of the evaluations try magnitudes in geometric progression up to the largest; the others bisect the two
    intervals next to the best one so far. Honest updates that the colluders don't know are replaced by copies of known
    ones.

    Args:
        center: (d,), the honest mean.
        forged: magnitude -> forged update (d,), finite.
        most: the largest magnitude.
        evaluations: the number of calls of the aggregator.
    """
    updates, aggregate = _expected_updates(view), _with_runtime_arguments(view)

    def harm(magnitude: float) -> float:
        """Return how far a forged update of this magnitude moves the aggregate from the honest mean; -1 on an error."""
        updates[-view.f :] = forged(magnitude)
        try:
            distance = float((aggregate(updates) - center).double().norm())
        except QuorateError:
            return -1.0
        return distance if isfinite(distance) else float("inf")

    coarse = max(2, evaluations // 2)
    tried = {magnitude: harm(magnitude) for magnitude in (most * _RANGE ** (-k / (coarse - 1)) for k in range(coarse))}
    while len(tried) < evaluations:
        magnitudes, best = sorted(tried), _most_harmful_magnitude(tried)
        intervals = [(low, high) for low, high in pairwise(magnitudes) if best in (low, high)]
        low, high = max(intervals, key=lambda interval: interval[1] - interval[0])
        if not low < (low + high) / 2 < high:
            break
        tried[(low + high) / 2] = harm((low + high) / 2)
    return forged(_most_harmful_magnitude(tried))


def _most_harmful_magnitude(tried: dict[float, float]) -> float:
    """Return the tried magnitude with the greatest harm; ties go to the largest."""
    return max(tried, key=lambda magnitude: (tried[magnitude], magnitude))


def _expected_updates(view: AdversaryView) -> Tensor:
    """Return (n, d): the known honest updates, repeated up to the number of honest workers, and f rows to be forged."""
    m, d = view.known.shape
    honest = max(m, view.n - view.f)
    updates = view.known.new_empty(honest + view.f, d)
    for row in range(honest):
        updates[row] = view.known[row % m]
    return updates


def _with_runtime_arguments(view: AdversaryView) -> Aggregator:
    """Return the aggregator with the arguments that each round passes to it, unless they are bound already."""
    rule: Any = view.aggregator
    bound: set[str] = set()
    while isinstance(rule, partial):
        bound |= set(rule.keywords)
        rule = rule.func
    arguments: dict[str, Any] = {"last": view.last, "rand": view.at.shared.fold("aggregation"), "tensors": None}
    missing = runtime_arguments(view.aggregator) - bound
    return partial(view.aggregator, **{name: arguments[name] for name in sorted(missing)})
