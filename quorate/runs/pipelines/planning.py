"""Resolves a pipeline recipe's open settings once, before the run: the number of micro-batches, and a measured cut.

The run folder holds the recipe with these decisions, so that all ranks use the same ones, also after an interruption;
`run.json` holds the times that they are based on. A simulation decides from the machines of its cluster; real processes
measure the model's units on the first machine, and scale these times to the others by `seconds_per_sample`.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import accumulate
from typing import Any

import torch

from quorate.core.errors import RecipeError
from quorate.programs.cuts.common.unit_costs import unit_costs
from quorate.runs.pipelines import is_pipeline, override_tables
from quorate.runs.pipelines.division import division
from quorate.runs.pipelines.forecast import forecast
from quorate.runs.pipelines.memory import require_memory
from quorate.runs.recipe.recipe import Recipe
from quorate.training.splitting.divided_training import DividedTraining
from quorate.training.splitting.pass_times import PassTime, UnitTimes, measure_unit_times

KEY = "pipeline"
"""The key of the decisions in run.json."""
_MOST_FOR_A_STAGE = 32  # micro-batches; with more, a step is at most 3 % shorter


def resolve_pipeline(recipe: Recipe, size: int, training: object, *, simulated: bool) -> tuple[Recipe, dict[str, Any]]:
    """Resolve a pipeline recipe's open settings, and check that the model fits into the machines' memory.

    Returns:
        The recipe with the decisions, and entries of run.json. For other programs, the unchanged recipe and {}.

    Raises:
        RecipeError: if the model can't be divided.
    """
    if not is_pipeline(recipe) or not isinstance(training, DividedTraining):
        return recipe, {}
    chooses = recipe.tables["program"]["micro_batches"] == "auto"
    by_time = recipe.tables["cut"].get("costs") == "measured"
    measures = recipe.cluster.seconds_per_sample == "measured" if simulated else chooses or by_time
    if not measures and not chooses:
        require_memory(recipe, size, training)
        return recipe, {}
    threads = recipe.simulator.threads if simulated else recipe.processes.threads
    times = _measure_unit_times(recipe, training, threads) if measures else None
    if chooses:
        recipe = _with_micro_batches(recipe, size, training, times)
    elif by_time and times is not None:
        recipe = _with_measured_cut(recipe, size, training, times)
    require_memory(recipe, size, training)
    facts: dict[str, Any] = {"micro_batches": recipe.tables["program"]["micro_batches"]}
    facts["step_seconds"] = forecast(recipe, size, training, times).seconds
    if times is not None:
        facts["unit_seconds"] = {name: [list(each) for each in passes] for name, passes in times.items()}
    return recipe, {KEY: facts}


def recorded_times(facts: Mapping[str, Any]) -> dict[str, UnitTimes] | None:
    """Return the measured times of the model's units from the run.json entries of `resolve_pipeline`.

    The result is None if they are absent.
    """
    times = facts.get(KEY, {}).get("unit_seconds")
    return (
        None if times is None else {name: UnitTimes(*(PassTime(*each) for each in its)) for name, its in times.items()}
    )


def _measure_unit_times(recipe: Recipe, training: DividedTraining, threads: int) -> dict[str, UnitTimes]:
    """Time the forward and backward pass of each model unit, temporarily using `threads` torch threads."""
    before = torch.get_num_threads()
    torch.set_num_threads(threads)
    try:
        return measure_unit_times(training, recipe.tables["program"]["batch"])
    finally:
        torch.set_num_threads(before)


def _with_micro_batches(
    recipe: Recipe, size: int, training: DividedTraining, times: Mapping[str, UnitTimes] | None
) -> Recipe:
    """Return the recipe with the number of micro-batches that gives the fastest step; the smallest in case of a tie."""
    best, least, problem = None, float("inf"), RecipeError("no number of micro-batches is possible")
    for count in _micro_batch_candidates(recipe.tables["program"]["batch"], size // recipe.plan(size).trainers):
        candidate = override_tables(recipe, program={"micro_batches": count})
        try:
            if times is not None and recipe.tables["cut"].get("costs") == "measured":
                candidate = _with_measured_cut(candidate, size, training, times)
            found = forecast(candidate, size, training, times)
        except RecipeError as error:
            problem = error
            continue
        if all(stage.fits for stage in found.division.stages) and found.seconds < least * (1 - 1e-9):
            best, least = candidate, found.seconds
    if best is not None:
        return best
    require_memory(
        override_tables(recipe, program={"micro_batches": recipe.tables["program"]["batch"]}), size, training
    )
    raise problem


def _micro_batch_candidates(batch: int, stages: int) -> list[int]:
    """Return the micro-batch counts to try: divisors of the batch, and multiples of the number of stages."""
    most = min(batch, _MOST_FOR_A_STAGE * stages)
    multiples = {stages * 2**power for power in range(most.bit_length()) if stages * 2**power <= most}
    return sorted({count for count in range(1, most + 1) if batch % count == 0} | multiples)


def _with_measured_cut(recipe: Recipe, size: int, training: DividedTraining, times: Mapping[str, UnitTimes]) -> Recipe:
    """Return the recipe with a fixed cut that is computed from the measured times of the model's units."""
    before = division(recipe, size, training)
    work = {name: sum(each.seconds(before.samples) for each in passes) for name, passes in times.items()}
    counts = recipe.program.keywords["cut"](unit_costs(training, work), before.holders)
    return override_tables(recipe, cut={"name": "at", "units_before": list(accumulate(counts))[:-1]})
