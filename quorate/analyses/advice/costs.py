"""The costs of a run that `quorate advise` can minimize: time, bytes, energy, money and CO2."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from quorate.core import units
from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError, suggestion
from quorate.engines.trace import Trace
from quorate.runs.costs.energy import energy
from quorate.runs.forecast import forecast_step
from quorate.runs.recipe.recipe import Recipe
from quorate.training.training import Training

Costs = dict[str, float | None]
"""Costs by objective name (see `OBJECTIVES`); a cost is None if it is unknown."""


@dataclass(frozen=True)
class Objective:
    """A cost that can be minimized, and how to display it.

    Args:
        title: column heading in tables.
        axis: axis label in figures.
        write: function that formats a value as text.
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


def cluster_objectives(cluster: Cluster) -> dict[str, Objective]:
    """Return `OBJECTIVES`, with money formatted in the cluster's currency."""
    currency = cluster.currency
    axis = f"money ({currency})" if currency else "money"
    return OBJECTIVES | {"money": Objective("money", axis, partial(units.money, currency=currency))}


def require_objective(name: str, cluster: Cluster) -> None:
    """Validate that the objective exists and, for "money", that the cluster specifies a price.

    Raises:
        RecipeError: if the objective is unknown, or no price is given.
    """
    if name not in OBJECTIVES:
        raise RecipeError(f"there is no objective `{name}`", suggestion(name, OBJECTIVES))
    if name == "money" and cluster.price is None and all(node.price is None for node in cluster.node):
        raise RecipeError(
            "the machines have no `price`", "price = { hour = 0.04 } in [cluster], or in the cluster file"
        )


def forecast_step_costs(recipe: Recipe, training: Training) -> Costs:
    """Forecast the costs of one training step of a recipe.

    Args:
        training: the `Training` built from the recipe.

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
    """Return a run's accumulated costs up to the time `now`.

    Args:
        now: time on the run's clock, in seconds.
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
