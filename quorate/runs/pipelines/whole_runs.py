"""The forecast of a pipeline's whole run, evaluations included."""

from __future__ import annotations

from dataclasses import replace

from quorate.runs.pipelines import forecast as pipelines
from quorate.runs.pipelines import is_pipeline
from quorate.runs.pipelines.planning import recorded_times, resolve_pipeline
from quorate.runs.recipe.recipe import Recipe
from quorate.runs.trace_sums import Forecast, early_stopping_assumption
from quorate.training.prepared import PreparedTask
from quorate.training.splitting.divided_training import DividedTraining


def forecast_pipeline_run(recipe: Recipe, size: int, training: PreparedTask) -> Forecast | None:
    """Forecast a whole pipeline run from its step time.

    The result is None for other programs, or if layers are split across workers.
    """
    if not is_pipeline(recipe) or not isinstance(training, DividedTraining):
        return None
    recipe, facts = resolve_pipeline(recipe, size, training, simulated=True)
    if recipe.program.keywords["mesh"].within > 1:
        return None
    times, steps = recorded_times(facts), recipe.steps or 1
    found, interval = pipelines.forecast(recipe, size, training, times), recipe.record.evaluate
    evaluations = (1 + ((steps - 1) // interval if interval else 0)) / steps  # in a step, in the mean
    seconds, sent = pipelines.forecast_evaluation(recipe, size, training, found, times)
    copies = size / len(found.division.stages)
    between_stages = found.between_stages + evaluations * sent / copies
    found = replace(found, seconds=found.seconds + evaluations * seconds, between_stages=between_stages)
    used = pipelines.forecast_energy(recipe, size, found, steps)
    return Forecast(
        steps * found.seconds,
        steps * (copies * between_stages + found.between_copies),
        used,
        early_stopping_assumption(recipe),
    )
