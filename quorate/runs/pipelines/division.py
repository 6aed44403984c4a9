"""How a recipe divides a model among the stages of its pipeline, and the memory that each stage takes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from quorate.core.mesh import Place
from quorate.programs.pipeline import divide_model as divided
from quorate.programs.schedules import Action
from quorate.programs.schedules.common.memory import peak_activations
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.recipe.tables.machines import bytes_of_parameter
from quorate.training.splitting.divided_training import DividedTraining


@dataclass(frozen=True)
class Stage:
    """A stage of a pipeline.

    Args:
        ranks: the ranks that hold this stage, one in each model replica.
        parts: the indices of the model parts on this stage.
        units: the names of the units in each of these parts.
        parameters: the number of parameters.
        memory: bytes that training takes on each machine.
        available: bytes of memory on the smallest of its machines; None: not known.
    """

    ranks: Sequence[int]
    parts: Sequence[int]
    units: Sequence[Sequence[str]]
    parameters: int
    memory: float
    available: float | None

    @property
    def fits(self) -> bool:
        """Whether the machines have enough memory, as far as it is known."""
        return self.available is None or self.memory <= self.available


@dataclass(frozen=True)
class Division:
    """The assignment of a model's parts to the stages of a pipeline.

    Args:
        actions: each stage's actions in one step.
        holders: the stage of each part.
        units: names of the units of each part.
        samples: the number of samples in a micro-batch.
    """

    stages: Sequence[Stage]
    actions: Sequence[Sequence[Action]]
    holders: Sequence[int]
    units: Sequence[Sequence[str]]
    samples: float
    micro_batches: int


def division(recipe: Recipe, size: int, training: DividedTraining) -> Division:
    """Split a model into pipeline stages exactly as a run with `size` workers will.

    Raises:
        RecipeError: if it can't be split, or the schedule does not support the number of micro-batches.
    """
    settings = recipe.program.keywords
    schedule, mesh, micro_batches = settings["schedule"], settings["mesh"], settings["micro_batches"]
    micro_batches = min(micro_batches, settings["batch"])
    stages, samples = mesh.shape(size).stage, settings["batch"] / micro_batches
    actions = [schedule(stage, stages, micro_batches) for stage in range(stages)]
    held, holders, units = divided(training, schedule, micro_batches, settings["cut"], stages)
    state = bytes_of_parameter(settings["optimizer"], settings["local_steps"])
    keeps = [samples * sum(training.saved_bytes[unit] for unit in its) for its in units]
    found = []
    for stage, its in enumerate(held):
        ranks = mesh.ranks(size, Place(0, stage, 0), "data")
        parameters = sum(training.layout_of(units[part]).numel for part in its)
        memory = state * parameters + peak_activations(actions[stage], keeps.__getitem__)
        known = [each for each in (recipe.cluster.machine_value(rank, "memory") for rank in ranks) if each is not None]
        found.append(Stage(ranks, its, [units[part] for part in its], parameters, memory, min(known, default=None)))
    return Division(found, actions, holders, units, samples, micro_batches)
