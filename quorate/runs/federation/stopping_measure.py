"""Refuses early stopping by a measure that a federation's clients can't take, before a run begins."""

from __future__ import annotations

from quorate.federated.client_measures import asks_for_measures
from quorate.federated.pooled_measures import list_pooled_measures, require_unchecked
from quorate.runs.recipe.recipe import Recipe
from quorate.training.training import Training


def require_client_measure(recipe: Recipe, training: Training) -> None:
    """Refuse early stopping of a federation by a metric that its clients can't measure.

    Raises:
        RecipeError: With those that they can.
    """
    task = training.task
    # A server without data may not know what its clients measure.
    if recipe.early_stopping.metric is None or (task.train.absent and task.records is None):
        return
    known = "accuracy" if "accuracy" in task.metrics else "loss"
    asks_for_measures(recipe.early_stopping, known, list_pooled_measures(task))
    require_unchecked(task, bool(recipe.program.keywords.get("audits")) or recipe.record.commitments != "none")
