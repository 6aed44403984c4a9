"""Rejects pipelines whose stages don't fit into the machines' memory, and finds a change that makes them fit."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from math import inf

from quorate.core import units
from quorate.core.errors import RecipeError
from quorate.programs.cuts import TooLargeError
from quorate.runs.pipelines import override_tables
from quorate.runs.pipelines.division import division
from quorate.runs.recipe.recipe import Recipe
from quorate.training.splitting.divided_training import DividedTraining


def require_memory(recipe: Recipe, size: int, training: DividedTraining) -> None:
    """Reject a pipeline whose stages don't fit into the machines' memory, if [cluster] specifies it.

    Raises:
        TooLargeError: with a change that makes it fit, if there is one.
    """
    try:
        found = division(recipe, size, training)
    except TooLargeError as error:
        raise TooLargeError(error.problem, _suggest_fitting_change(recipe, size, training) or error.hint) from None
    for number, stage in enumerate(found.stages):
        if not stage.fits:
            smallest = min(stage.ranks, key=lambda rank: recipe.cluster.machine_value(rank, "memory") or inf)
            raise TooLargeError(
                f"stage {number} of the pipeline takes {units.size(stage.memory)} of memory, but rank {smallest} has"
                f" {units.size(stage.available)}",
                _suggest_fitting_change(recipe, size, training) or "machines with more memory, or a smaller batch",
            )


def _suggest_fitting_change(recipe: Recipe, size: int, training: DividedTraining) -> str | None:
    """Return a hint with the first change that makes every stage fit; None if none does, or memory is unlimited."""
    if not any(recipe.cluster.machine_value(rank, "memory") for rank in range(size)):
        return None
    for candidate, workers, hint in _variants(recipe, size, len(training.units)):
        try:
            if all(stage.fits for stage in division(candidate, workers, training).stages):
                return hint
        except RecipeError:
            continue
    return None


def _variants(recipe: Recipe, size: int, most: int) -> Iterator[tuple[Recipe, int, str]]:
    """Yield recipe variants that need less memory, each as (recipe, number of workers, hint for the user).

    Args:
        most: the largest possible number of stages.
    """
    program, mesh = recipe.tables["program"], recipe.program.keywords["mesh"]
    others = [(recipe, list[str]())]
    if recipe.tables["cut"]["name"] != "balanced":
        others.append((override_tables(recipe, cut={"name": "balanced"}), ['name = "balanced" in [cut]']))
    if recipe.tables["schedule"]["name"] == "gpipe":
        name = 'name = "one_f_one_b" in [schedule]'
        others += [
            (override_tables(other, schedule={"name": "one_f_one_b"}), [*hints, name]) for other, hints in others
        ]
    stages, workers = mesh.shape(size).stage, size
    while stages <= most:
        for other, hints in others:
            count = program["micro_batches"]
            while count <= program["batch"]:
                candidate, settings = override_tables(other, program={"micro_batches": count}), list(hints)
                if count > program["micro_batches"]:
                    settings.append(f"micro_batches = {count} in [program]")
                if workers > size:
                    table = {**recipe.tables["mesh"], "stage": stages, "order": None}
                    candidate = replace(candidate, workers=workers, tables={**candidate.tables, "mesh": table})
                    settings += [f"stage = {stages} in [mesh]", f"workers = {workers}"]
                yield candidate, workers, " and ".join(settings)
                count *= 2
        stages, workers = 2 * stages, 2 * workers
