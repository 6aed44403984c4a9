"""The workload of a model that is replicated on all workers; the default, from which other workloads derive."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

from quorate.programs import require_trainable
from quorate.runs.early_stopping import require_selection
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.workload import Workload
from quorate.training.prepared import PreparedTask
from quorate.training.training import Training

if TYPE_CHECKING:
    from quorate.engines import Recorder
    from quorate.runs.memory.estimates import MemoryForecast
    from quorate.runs.trace_sums import Forecast


class Replicated(Workload):
    """The same model on all ranks."""

    fits_one_machine: ClassVar[bool] = True

    def load(self, recipe: Recipe, task: Any, size: int, device: str) -> PreparedTask:
        """Partition the data among the training ranks, and apply the attack's data poisoning if there is any."""
        return recipe.poisoned(Training(task, recipe.partition, recipe.plan(size).trainers, recipe.rand, device), size)

    def require_possible(self, recipe: Recipe, training: PreparedTask) -> None:
        """Raise an error if the program can't train the task, or early stopping can't select a model."""
        require_trainable(recipe.program, training)
        if recipe.early_stopping.metric is not None and isinstance(training, Training):
            require_selection(recipe, training)

    def first_step(self, recipe: Recipe, size: int, training: PreparedTask) -> None:
        """Simulate one step with real training, without recording anything."""
        from quorate.runs.short_simulations import ShortSimulations

        ShortSimulations(recipe, size, training, trains=True).run(1)

    def _explain_idle_settings(self, recipe: Recipe, training: PreparedTask) -> dict[str, str]:
        """Return the rule for buffers if the model has none, and a codec that declares itself idle for its size."""
        idle: dict[str, str] = {}
        if not isinstance(training, Training):
            return idle
        if not training.layout.buffers:
            idle["buffers.name"] = "the model has no buffers that training changes, such as BatchNorm's statistics"
        codec = recipe.exchange.codec
        if hasattr(codec, "explain_idle"):
            entries = training.layout.parameters.numel // recipe.tables["program"].get("fragments", 1)
            reason = codec.explain_idle(max(1, entries))
            if reason is not None:
                idle["codec"] = reason
        return idle

    def _simulate(self, recipe: Recipe, size: int, training: PreparedTask, recorder: Recorder) -> None:
        """Simulate all ranks with real training."""
        from quorate.runs.engines.simulator import simulate_recipe

        simulate_recipe(recipe, size, training, recorder=recorder)

    def outcome(self, where: Path, facts: Mapping[str, Any]) -> list[str]:
        """Return lines with the metrics of the validations that [study] has asked for."""
        if not (where / "study.json").exists():
            return []
        from quorate.runs.federation.study import describe_study

        return describe_study(where, facts)

    def _summarize(self, where: Path, facts: Mapping[str, Any], room: int) -> list[str]:
        if not (where / "study.json").exists():
            return self.outcome(where, facts)
        from quorate.runs.federation.study import _describe_study_briefly

        return _describe_study_briefly(where, facts)

    def resize_run(self, where: Path, recipe: Recipe, size: int, one_process: bool) -> list[str]:
        """Rewrite the run's last checkpoint for `size` workers."""
        from quorate.runs.resuming.resizing import resize_replicated

        return resize_replicated(where, recipe, size, one_process)

    def forecast(self, recipe: Recipe, size: int, training: PreparedTask) -> Forecast:
        """Forecast the time, bytes and energy of the whole run on `size` workers."""
        from quorate.runs import step_forecast

        return step_forecast.forecast_stepwise_run(recipe, size, training)

    def forecast_memory(self, recipe: Recipe, size: int, training: PreparedTask) -> MemoryForecast | None:
        from quorate.runs.peak_memory.forecast import forecast_loaded

        return forecast_loaded(recipe, size, training)

    def forecast_step(self, recipe: Recipe, size: int, training: PreparedTask) -> Forecast:
        """Forecast the time, bytes and energy of one training step on `size` workers."""
        from quorate.runs import step_forecast

        return step_forecast.forecast_one_step(recipe, size, training)
