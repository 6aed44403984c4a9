"""Extrapolates the cost of a whole run from the traces of shorter simulations."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from quorate.core.errors import RecipeError
from quorate.runs.costs.energy import Energy, energy
from quorate.runs.recipe.recipe import Recipe

_SUMS = ("computing_seconds", "sent_bytes", "away_seconds")
type Trace = Mapping[str, Any]
"""The summary of a trace, or just its totals."""


class NotForecast(RecipeError):
    """Raised if a run may be possible, but can't be forecast."""


@dataclass(frozen=True)
class Forecast:
    """The forecast time, traffic and energy of a whole run.

    Args:
        seconds: the duration on the run's clock.
        bytes: the total bytes that all workers send.
        assumptions: the assumptions behind the forecast, in words.
        computing_seconds: the compute time of all workers together; 0 if it is not known.
    """

    seconds: float
    bytes: float
    energy: Energy
    assumptions: tuple[str, ...] = ()
    computing_seconds: float = 0.0


def early_stopping_assumption(recipe: Recipe) -> tuple[str, ...]:
    """Return the forecast's assumption that the run does not stop early; () without early stopping."""
    return () if recipe.early_stopping.metric is None else ("if it does not stop early",)


def extrapolate_totals(short: Trace, long: Trace, more: float) -> Trace:
    """Extrapolate trace totals linearly: `long + more * (long - short)`."""
    return add_scaled_totals(long, add_scaled_totals(long, short, -1), more)


def add_scaled_totals(one: Trace, other: Trace, factor: float) -> Trace:
    """Return the trace totals `one + factor * other`."""
    workers = [
        {name: a[name] + factor * b[name] for name in _SUMS}
        for a, b in zip(one["workers"], other["workers"], strict=True)
    ]
    return {"seconds": one["seconds"] + factor * other["seconds"], "workers": workers}


def forecast_from_trace(recipe: Recipe, trace: Trace, assumptions: tuple[str, ...]) -> Forecast:
    """Build the `Forecast` of a run from its trace totals."""
    sent = sum(worker["sent_bytes"] for worker in trace["workers"])
    computing = sum(worker["computing_seconds"] for worker in trace["workers"])
    return Forecast(trace["seconds"], sent, energy(recipe.cluster, trace), assumptions, computing)
