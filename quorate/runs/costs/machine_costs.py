"""The mean cost of a run per worker and per server: bytes, computation and memory."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

from torch import nn

from quorate.runs.recipe.recipe import Recipe
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training

Costs = dict[str, dict[str, float | None] | None]


def machine_costs(recipe: Recipe, training: PreparedTask, trace: Mapping[str, Any]) -> Costs:
    """Return the costs of a "worker", which has data, and of a "server", which has none.

    A client of a federation or of split learning is a worker.

    Args:
        trace: the summary of the whole run.

    Keys:
        worker: `machines`, the number of workers, and their mean `sent_bytes`, `received_bytes`, `computing_seconds`,
            `samples` (per-sample gradients computed) and `parameter_bytes`. Computation that was not recorded is null;
            in a simulation, aggregation on a server takes no time.
        server: the same, without `parameter_bytes`; null if there is none.
    """
    machines, federated = trace["workers"], recipe.plan(recipe.workers).federated
    plan = recipe.plan(len(machines) - federated)
    trainers = len(machines) if plan.divided else plan.trainers
    held = _parameter_bytes(recipe, training)
    if held is not None and plan.divided:
        held = held * plan.trainers // len(machines)  # each copy of the model is divided among some of them
    worker = _mean_costs(machines[:trainers]) | {"parameter_bytes": held}
    return {"worker": worker, "server": _mean_costs(machines[trainers:]) if machines[trainers:] else None}


def _mean_costs(machines: Sequence[Mapping[str, float]]) -> dict[str, float | None]:
    """Return the number of machines, and their mean bytes, compute seconds and samples."""
    sent = {name: fmean(each[name] for each in machines) for name in ("sent_bytes", "received_bytes")}
    computed = {name: fmean(each[name] for each in machines) or None for name in ("computing_seconds", "samples")}
    return {"machines": len(machines), **sent, **computed}


def _parameter_bytes(recipe: Recipe, training: PreparedTask) -> int | None:
    """Return the bytes of the parameters that a worker holds, frozen ones included; None for an embedding table."""
    if not isinstance(training, Training):
        return None
    held: nn.Module = training.gradient.objective.model
    client_layers = recipe.plan(recipe.workers).client_layers
    if client_layers is not None:
        first, last = client_layers
        layers = list(held.children())
        held = nn.ModuleList([*layers[:first], *layers[len(layers) - last :]])
    return sum(each.numel() * each.element_size() for each in held.parameters())
