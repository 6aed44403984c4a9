"""Chooses the default number of steps between two evaluations, so that their total cost grows linearly with the data.

With a fixed interval, ten times the data mean ten times as many evaluations, each of ten times as many samples.

Between two evaluations, the workers therefore train on four times as many samples as an evaluation takes, but for at
most an epoch, and at most a quarter of the run. With early stopping, the run is divided into three times `patience`
intervals, if these are shorter. The interval is rounded up to a multiple of 50, unless early stopping would then
get no evaluation before the last step.
"""

from __future__ import annotations

from dataclasses import replace
from math import ceil
from typing import TYPE_CHECKING, Any

from quorate.tasks import Data, Task

if TYPE_CHECKING:
    from quorate.runs.recipe.definition import Recipe

_TRAINED_PER_EVALUATED = 4  # samples; a forward pass is a third of a step, so evaluation adds about 8 %
_FEWEST = 4  # evaluations of a run, for its curves
_PATIENCES = 3  # that fit into a run, so that early stopping can end it well before its last step
_WITHOUT_DATA = 50  # evaluations of a run whose data are on other machines


def settle_evaluation_interval(recipe: Recipe, task: Any, trainers: int) -> Recipe:
    """Return the recipe with `evaluate` in [record], which a run then stores; a given value is kept.

    Args:
        recipe: A recipe with steps in place of epochs.
        task: The loaded task, of any workload.
        trainers: The number of ranks that train.
    """
    record = recipe.record
    if "evaluate" in record.model_fields_set:
        return recipe
    interval = record.evaluate  # its multiples meet the program's barriers, too
    if recipe.steps is not None and not recipe.rules.before_0_6:
        longest = recipe.steps / _count_fewest_evaluations(recipe)
        if recipe.early_stopping.metric is not None and interval >= recipe.steps:
            plan = recipe.plan(recipe.workers)
            interval = plan.barrier if plan.evaluates_at_barriers else 1
            interval *= max(1, int(longest / interval))
        elif longest > interval:
            wanted = min(longest, _count_affordable_steps(recipe, task, trainers))
            interval *= max(1, ceil(wanted / interval))
    return replace(recipe, record=record.model_copy(update={"evaluate": interval}))


def _count_fewest_evaluations(recipe: Recipe) -> int:
    """Return about how many evaluations a run gets even if they are expensive."""
    stopping = recipe.early_stopping
    if stopping.metric is None:
        return _FEWEST
    return max(_FEWEST, _PATIENCES * stopping.patience)


def _count_affordable_steps(recipe: Recipe, task: Any, trainers: int) -> float:
    """Return the number of steps beside which an evaluation costs little; at most those of an epoch."""
    if isinstance(task.train, Data) and task.train.absent:
        return (recipe.steps or 0) / _WITHOUT_DATA
    batch = recipe.tables["program"].get("batch", 32)
    if not isinstance(batch, int):  # "full"
        return 1
    if not recipe.plan(recipe.workers).takes_turns:
        batch *= trainers
    evaluated = len(task.test)
    if recipe.early_stopping.metric is not None and isinstance(task, Task) and task.validation is not None:
        evaluated += len(task.validation)
    return min(_TRAINED_PER_EVALUATED * evaluated, len(task.train)) / max(1, batch)
