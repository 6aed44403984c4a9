"""Rejects, before a run begins, early stopping on a metric that a federation's clients can't compute."""

from __future__ import annotations

from quorate.federated.client_measures import asks_for_measures
from quorate.federated.pooled_measures import list_pooled_measures, require_unchecked
from quorate.runs.recipe.recipe import Recipe
from quorate.training.training import Training


def require_client_measure(recipe: Recipe, training: Training) -> None:
    """Reject early stopping of a federation on a metric that its clients can't compute.

    Raises:
        RecipeError: Listing the metrics that they can compute.
    """
    task = training.task
    # A server without data may not know what its clients measure.
    if recipe.early_stopping.metric is None or (task.train.absent and task.records is None):
        return
    known = "accuracy" if "accuracy" in task.metrics else "loss"
    asks_for_measures(recipe.early_stopping, known, list_pooled_measures(task))
    require_unchecked(task, bool(recipe.program.keywords.get("audits")) or recipe.record.commitments != "none")
