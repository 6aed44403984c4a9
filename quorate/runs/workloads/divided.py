"""A model whose layers, or their parameters, are divided among workers; see `quorate.training.splitting`."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any, ClassVar, cast

from quorate.core.errors import RecipeError
from quorate.runs import model_parts
from quorate.runs.costs.energy import Energy
from quorate.runs.layer_division import layer_division
from quorate.runs.pipelines import is_pipeline, planning
from quorate.runs.pipelines.summary import slowest_links, summary
from quorate.runs.pipelines.whole_runs import forecast_pipeline_run
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.resuming.divided_resizing import resize_divided
from quorate.runs.trace_sums import Forecast
from quorate.runs.workload import Details
from quorate.runs.workloads.replicated import Replicated
from quorate.training.prepared import PreparedTask
from quorate.training.splitting.divided_training import DividedTraining


class Divided(Replicated):
    """A model of which each rank holds a part."""

    fits_one_machine: ClassVar[bool] = False

    def load(self, recipe: Recipe, task: Any, size: int, device: str) -> PreparedTask:
        """Partition the data among the copies of the model, which is not built as a whole.

        Raises:
            RecipeError: if the model can't be divided as the recipe says.
        """
        trainers = recipe.plan(size).trainers
        training = DividedTraining(task, recipe.partition, trainers, recipe.rand, device)
        mesh = recipe.program.keywords.get("mesh")
        if training.pretrained_units is not None and mesh is not None and mesh.within > 1:
            raise RecipeError(
                f"tensor parallelism can't divide the layers of a model of `language_model`,"
                f" but `within` is {mesh.within}",
                'within = 1 in [mesh]; or name = "sharded_sgd" with shards = "parameters" in [program]',
            )
        return recipe.poisoned(training, size)

    def resolve_open_settings(
        self, recipe: Recipe, size: int, training: PreparedTask, *, simulated: bool
    ) -> tuple[Recipe, dict[str, Any]]:
        """Choose the number of micro-batches and a measured cut, and check the machines' memory."""
        return planning.resolve_pipeline(recipe, size, training, simulated=simulated)

    def details(self, recipe: Recipe, data: Path | None) -> Details:
        """Return how layers are divided, and the stages of a pipeline, whose copies exchange updates."""
        lines = layer_division(recipe)
        if not is_pipeline(recipe):
            return Details(lines, [], recipe.workers, recipe.cluster)
        stages, hints = summary(recipe, data)
        copies = recipe.plan(recipe.workers).trainers
        return Details(lines + stages, hints, copies if copies > 1 else 0, slowest_links(recipe))

    def save(
        self, where: Path, ranks: Sequence[int], returned: Sequence[Any], training: PreparedTask, whole: bool
    ) -> None:
        """Write the part of each rank to a file of its own."""
        for rank, part in zip(ranks, returned, strict=True):
            model_parts.save_part(where, rank, part)

    def join_saved_parameters(
        self, where: Path, size: int, parameters: Any, training: PreparedTask, whole: bool
    ) -> str:
        """Join the files of all ranks, and return the digest of the model."""
        assert isinstance(training, DividedTraining)
        saved = training.gradient.objective.model.state_dict()
        tied = {alias: name for alias, name in training.tied.items() if alias in saved}
        return model_parts.join_parts(where, training.layout, tied)

    def forecast(self, recipe: Recipe, size: int, training: PreparedTask) -> Forecast:
        """Forecast a run from the schedule of its pipeline, if it is one."""
        found = forecast_pipeline_run(recipe, size, training)
        return super().forecast(recipe, size, training) if found is None else found

    def forecast_step(self, recipe: Recipe, size: int, training: PreparedTask) -> Forecast:
        """Forecast one step as the average over a pipeline's run; otherwise as for a replicated model."""
        found, steps = forecast_pipeline_run(recipe, size, training), recipe.steps or 1
        if found is None:
            return super().forecast_step(recipe, size, training)
        used = {name: each / steps if isinstance(each, float) else each for name, each in found.energy.items()}
        return Forecast(found.seconds / steps, found.bytes / steps, cast(Energy, used), found.assumptions)

    def resize_run(self, where: Path, recipe: Recipe, size: int, one_process: bool) -> list[str]:
        """Repartition the last checkpoint for a different number of pipeline stages."""
        resize_divided(where, recipe, size, one_process)
        return []
