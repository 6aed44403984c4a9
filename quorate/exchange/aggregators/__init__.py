"""Aggregation rules: functions that combine the updates of several workers into one.

An aggregator is a function in a file of its name, `(updates: (n, d), weights: (n,) | None, *, ...) -> (d,)`, whose
keyword arguments are bound by `functools.partial`. `@needs` declares which updates it must see.

A robust aggregator has a keyword argument `f`, the number of Byzantine updates. `@withstands` declares its breakdown
point: the largest f for which its theorem holds. It checks weights and otherwise ignores them, because workers report
their own. `@given` names those of its keyword arguments that no recipe sets, and that are passed in every round:

- `last`: (d,) or None: the aggregate of the previous round;
- `rand`: `Rand`: a stream of the round that all workers share;
- `tensors`: the slices of the model's parameter tensors in an update, or None if they are not known.

`@trusts` names the argument that holds the row of a trusted update. A recipe sets it to a worker's rank, which is
replaced in each round by the row of that worker's update. In peer-to-peer programs each worker trusts its own.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from inspect import signature
from typing import Any, Protocol

from torch import Tensor

from quorate.core.messages import Visibility


class Aggregator(Protocol):
    """A function that combines the workers' updates into one."""

    def __call__(self, updates: Tensor, weights: Tensor | None = None) -> Tensor:
        """Combine updates of shape (n, d), weighted by (n,) if given, into one of shape (d,)."""


def needs[F: Callable[..., Tensor]](visibility: Visibility) -> Callable[[F], F]:
    """Declare whether an aggregator needs the sum of the updates only, or each one."""

    def declare(aggregator: F) -> F:
        """Store the required visibility of updates in the aggregator's `opens` attribute."""
        aggregator.opens = visibility  # type: ignore[attr-defined]
        return aggregator

    return declare


def withstands[F: Callable[..., Tensor]](max_f: Callable[[int], int]) -> Callable[[F], F]:
    """Declare the largest f that an aggregator's theorem allows for n updates; negative if n is too small."""

    def declare(aggregator: F) -> F:
        """Attach `max_f`, the limit on the number of Byzantine workers, to the aggregator."""
        aggregator.max_f = max_f  # type: ignore[attr-defined]
        return aggregator

    return declare


def given[F: Callable[..., Tensor]](*names: str) -> Callable[[F], F]:
    """Declare the keyword arguments that are passed in every round: "last", "rand" and "tensors"."""

    def declare(aggregator: F) -> F:
        """Store the names of the per-round keyword arguments in the aggregator's `given` attribute."""
        aggregator.given = frozenset(names)  # type: ignore[attr-defined]
        return aggregator

    return declare


def trusts[F: Callable[..., Tensor]](name: str, **as_peer: Any) -> Callable[[F], F]:
    """Declare an aggregator's keyword argument that holds the row index of a trusted update.

    Args:
        as_peer: the settings that apply if each worker trusts its own row, as in gossip.
    """

    def declare(aggregator: F) -> F:
        """Attach the name of the trusted-row argument, and `as_peer`, to the aggregator."""
        aggregator.trusts, aggregator.as_peer = name, as_peer  # type: ignore[attr-defined]
        return aggregator

    return declare


def trusting(aggregator: Any, row: int) -> Any:
    """Configure an aggregator to trust the update in `row`, a peer's own; return it unchanged if it trusts none."""
    name = trusted_argument(aggregator)
    return aggregator if name is None else partial(aggregator, **{name: row}, **peer_settings(aggregator))


def trusted_rank(aggregator: Any) -> int | None:
    """Return the rank of the worker that an aggregator is configured to trust; None if it trusts none."""
    name = trusted_argument(aggregator)
    if name is None:
        return None
    rule = getattr(_unwrap_partial(aggregator), "aggregator", aggregator)  # the one behind pre-aggregators
    return int(signature(rule).parameters[name].default)


def peer_settings(aggregator: Any) -> dict[str, Any]:
    """Return an aggregator's declared settings for peer-to-peer use, where each worker trusts its own update."""
    return dict(getattr(_unwrap_partial(aggregator), "as_peer", {}))


def trusted_argument(aggregator: Any) -> str | None:
    """Return the name of an aggregator's argument for the index of a trusted update; None if it trusts none."""
    name: str | None = getattr(_unwrap_partial(aggregator), "trusts", None)
    return name


def runtime_arguments(aggregator: Any) -> frozenset[str]:
    """Return the keyword arguments of an aggregator that are passed in every round."""
    names: frozenset[str] = getattr(_unwrap_partial(aggregator), "given", frozenset())
    return names


def is_robust(aggregator: Any) -> bool:
    """Return whether an aggregator declares how many Byzantine updates it withstands."""
    return hasattr(_unwrap_partial(aggregator), "max_f")


def max_byzantine(aggregator: Any, n: int) -> int:
    """Return how many of n updates may be Byzantine according to an aggregator's theorem; 0 if it is not robust."""
    return max(0, _unwrap_partial(aggregator).max_f(n)) if is_robust(aggregator) else 0


def configured_f(aggregator: Any) -> int:
    """Return the number of Byzantine updates that an aggregator is configured for, its `f`; 0 if it has none."""
    arguments: dict[str, object] = {}
    while isinstance(aggregator, partial):
        arguments = {**aggregator.keywords, **arguments}
        aggregator = aggregator.func
    return int(str(arguments.get("f", getattr(aggregator, "f", 0))))


def required_visibility(aggregator: Any) -> Visibility:
    """Return whether an aggregator needs each individual update (the default) or only their sum."""
    return getattr(_unwrap_partial(aggregator), "opens", Visibility.INDIVIDUAL)


def aggregator_name(aggregator: Any) -> str:
    """Return an aggregator's name in recipes."""
    function = _unwrap_partial(aggregator)
    return str(getattr(function, "__name__", function))


def _unwrap_partial(aggregator: Any) -> Any:
    """Return the function behind any number of `functools.partial`."""
    while isinstance(aggregator, partial):
        aggregator = aggregator.func
    return aggregator
