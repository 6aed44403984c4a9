"""What a run has cost at a moment: seconds, bytes, energy, money and CO2, as one of which is to be least."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from quorate.core import units
from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError, suggestion
from quorate.engines.trace import Trace
from quorate.runs.energy import energy
from quorate.runs.forecast import forecast_step
from quorate.runs.recipe.recipe import Recipe
from quorate.training.training import Training

Costs = dict[str, float | None]
"""By the names in `OBJECTIVES`; None if it is not known."""


@dataclass(frozen=True)
class Objective:
    """A cost that can be the least.

    Args:
        title: of its column.
        axis: of its axis in a figure.
        write: returns it as text.
    """

    title: str
    axis: str
    write: Callable[[float | None], str]


OBJECTIVES = {
    "time": Objective("time", "clock", units.seconds),
    "bytes": Objective("sent", "bytes sent", units.size),
    "energy": Objective("energy", "energy", units.joules),
    "money": Objective("money", "money", units.money),
    "co2": Objective("CO2", "CO2 equivalents", units.grams),
}


def objectives_of(cluster: Cluster) -> dict[str, Objective]:
    """Return `OBJECTIVES` with the currency of a cluster."""
    currency = cluster.currency
    axis = f"money ({currency})" if currency else "money"
    return OBJECTIVES | {"money": Objective("money", axis, partial(units.money, currency=currency))}


def require_objective(name: str, cluster: Cluster) -> None:
    """Refuse an objective that does not exist, or that the machines' description says nothing about.

    Raises:
        RecipeError: with what to type instead.
    """
    if name not in OBJECTIVES:
        raise RecipeError(f"there is no objective `{name}`", suggestion(name, OBJECTIVES))
    if name == "money" and cluster.price is None and all(node.price is None for node in cluster.node):
        raise RecipeError(
            "the machines have no `price`", "price = { hour = 0.04 } in [cluster], or in the cluster file"
        )


def costs_of_step(recipe: Recipe, training: Training) -> Costs:
    """Forecast what a step of a recipe costs.

    Args:
        training: of the recipe.

    Raises:
        QuorateError: if the program can't run.
    """
    found = forecast_step(recipe, recipe.workers, training)
    used = found.energy
    return {
        "time": found.seconds,
        "bytes": found.bytes,
        "energy": used["joules"],
        "money": used["money"],
        "co2": used["grams"],
    }


def costs_at(cluster: Cluster, trace: Trace, now: float) -> Costs:
    """Return what a run has cost until now.

    Args:
        now: seconds of its clock.
    """
    workers = [
        {
            "computing_seconds": trace.computing_seconds[rank],
            "sent_bytes": trace.sent_bytes[rank] + trace.ring[0],
            "away_seconds": trace.away_seconds[rank],
        }
        for rank in range(trace.size)
    ]
    used = energy(cluster, {"seconds": now, "workers": workers})
    return {
        "time": now,
        "bytes": float(trace.bytes),
        "energy": used["joules"],
        "money": used["money"],
        "co2": used["grams"],
    }
