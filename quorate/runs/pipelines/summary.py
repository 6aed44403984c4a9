"""Describes a pipeline for `quorate check`: its stages, the time of a step, and settings that would be faster."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from quorate.core import registry, units
from quorate.core.cluster import Cluster
from quorate.core.errors import QuorateError, RecipeError
from quorate.programs.cuts.common.order import best_order
from quorate.programs.cuts.common.unit_costs import unit_costs
from quorate.runs.pipelines import override_tables
from quorate.runs.pipelines.division import Stage
from quorate.runs.pipelines.forecast import Forecast, forecast
from quorate.runs.pipelines.planning import recorded_times, resolve_pipeline
from quorate.runs.recipe.recipe import Recipe
from quorate.training.splitting.divided_training import DividedTraining

_CLEARLY = 0.95  # of the time of a step: what is worth a hint
_SHOWN = 6  # ranks


def summary(recipe: Recipe, data: Path | None = None) -> tuple[list[tuple[str, str]], list[str]]:
    """Return (label, text) lines on a recipe's pipeline, and hints.

    Args:
        data: the folder of data sets.

    Raises:
        RecipeError: if the model can't be divided, or does not fit into the machines' memory.
    """
    size = recipe.workers
    try:
        training = recipe.training(size, data, divided=True)
    except QuorateError as error:
        return [("stages", f"not known, as the task can't be loaded: {error.problem}")], []
    if not isinstance(training, DividedTraining):
        return [], []
    recipe, facts = resolve_pipeline(recipe, size, training, simulated=True)
    tried = partial(forecast, size=size, training=training, times=recorded_times(facts))
    found = tried(recipe)
    lines = [(f"stage {number}", _describe_stage(stage, busy)) for number, (stage, busy) in _enumerate_stages(found)]
    faster, hints = _alternatives(recipe, training, found, tried)
    count = found.division.micro_batches
    pieces = f"{count} micro-batches" if count > 1 else "the whole batch at once"
    lines.append(("a step", f"takes {units.seconds(found.seconds)} with {pieces}, of which {found.idle:.0%} idle"))
    if faster:
        lines.append(("", "by another schedule: " + ", ".join(faster)))
    copies = f", {units.size(found.between_copies)} between copies" if found.between_copies else ""
    each = " in each copy" if copies else ""
    lines.append(("sent in a step", f"{units.size(found.between_stages)} between stages{each}{copies}"))
    return lines, hints


def _enumerate_stages(found: Forecast) -> enumerate[tuple[Stage, float]]:
    """Enumerate the pipeline's stages, each paired with its busy time in seconds."""
    return enumerate(zip(found.division.stages, found.busy, strict=True))


def _describe_stage(stage: Stage, busy: float) -> str:
    ranks = ", ".join(map(str, stage.ranks[:_SHOWN])) + (", ..." if len(stage.ranks) > _SHOWN else "")
    held = " and ".join(_describe_unit_range(its) for its in stage.units)
    memory = units.size(stage.memory) + (f" of {units.size(stage.available)}" if stage.available else "")
    who = "ranks" if len(stage.ranks) > 1 else "rank"
    return f"{who} {ranks}: {held}, {units.count(stage.parameters)} parameters, {memory}, busy {units.seconds(busy)}"


def _describe_unit_range(names: Sequence[str]) -> str:
    """Format consecutive model units by their first and last name, as in "units a to b"."""
    if len(names) == 1:
        return f"unit {names[0]}"
    return f"units {names[0]} to {names[-1]}"


def _alternatives(
    recipe: Recipe, training: DividedTraining, found: Forecast, forecast_of: Callable[[Recipe], Forecast]
) -> tuple[list[str], list[str]]:
    """Return texts with the step time under each other schedule, and hints on clearly faster settings."""
    seconds, hints = dict[str, float](), list[str]()
    for name in registry.names("schedule"):
        if name != recipe.tables["schedule"]["name"]:
            other = _step_seconds(override_tables(recipe, schedule={"name": name}), forecast_of)
            if other is not None:
                seconds[name] = other
    least = min(seconds, key=seconds.__getitem__, default=None)
    if least is not None and seconds[least] < _CLEARLY * found.seconds:
        hints.append(f'hint: name = "{least}" in [schedule], {units.seconds(seconds[least])} a step')
    balanced = override_tables(recipe, cut={"name": "balanced"})
    other = _step_seconds(balanced, forecast_of)
    if other is not None and other < _CLEARLY * found.seconds:
        hints.append(f'hint: name = "balanced" in [cut], {units.seconds(other)} a step')
    order = _better_machine_order(balanced, training, found)
    if order is not None:
        ordered = _step_seconds(override_tables(balanced, mesh={"order": order}), forecast_of)
        if ordered is not None and ordered < _CLEARLY * min(found.seconds, other or found.seconds):
            cut = "" if recipe.tables["cut"]["name"] == "balanced" else ' and name = "balanced" in [cut]'
            hints.append(f"hint: order = {order} in [mesh]{cut}, {units.seconds(ordered)} a step")
    return [f"{name} {units.seconds(value)}" for name, value in seconds.items()], hints


def _better_machine_order(recipe: Recipe, training: DividedTraining, found: Forecast) -> list[int] | None:
    """Return a better order of a replica's machines for a balanced cut; None if there is none to try."""
    stages = len(found.division.stages)
    if len(found.division.units) > stages or recipe.tables["mesh"].get("order"):
        return None
    order = best_order(unit_costs(training), recipe.machines(stages))
    return None if order == list(range(stages)) else order


def _step_seconds(recipe: Recipe, forecast_of: Callable[[Recipe], Forecast]) -> float | None:
    """Return the seconds of a step; None if the recipe is not possible, or takes too much memory."""
    try:
        found = forecast_of(recipe)
    except RecipeError:
        return None
    return found.seconds if all(stage.fits for stage in found.division.stages) else None


def slowest_links(recipe: Recipe) -> Cluster:
    """Return a uniform cluster with the slowest links of the recipe's, to model the exchange between replicas."""
    cluster, ranks = recipe.cluster, range(recipe.workers)
    links = {name: min(cluster.machine_value(rank, name) for rank in ranks) for name in ("uplink", "downlink")}
    latency = max(cluster.machine_value(rank, "latency") for rank in ranks)
    return cluster.model_copy(update={**links, "latency": latency, "node": ()})
