"""Rejects, before a run begins, early stopping on a metric that a federation's clients can't compute."""

from __future__ import annotations

from quorate.core.errors import RecipeError
from quorate.federated.client_measures import asks_for_measures
from quorate.federated.pooled_measures import list_pooled_measures, require_unchecked
from quorate.runs.recipe.recipe import Recipe
from quorate.training.training import Training


def require_client_measure(recipe: Recipe, training: Training) -> None:
    """Reject early stopping of a federation on a metric that its clients can't compute.

    Raises:
        RecipeError: Listing the metrics that they can compute; or if they don't receive the whole model.
    """
    task = training.task
    if recipe.early_stopping.metric is None:
        return
    _require_whole_model(recipe, training)
    if task.train.absent and task.records is None:  # a server without data may not know what its clients measure
        return
    known = "accuracy" if "accuracy" in task.metrics else "loss"
    asks_for_measures(recipe.early_stopping, known, list_pooled_measures(task))
    require_unchecked(task, bool(recipe.program.keywords.get("audits")) or recipe.record.commitments != "none")


def _require_whole_model(recipe: Recipe, training: Training) -> None:
    """Reject an algorithm that broadcasts no whole model, since the server could not keep the best one."""
    algorithm = recipe.program.keywords.get("algorithm")
    if algorithm is None:
        return
    initial = training.initial()
    if "parameters" not in algorithm.broadcast(initial, algorithm.init(initial), training.layout):
        name = recipe.tables["algorithm"]["name"]
        raise RecipeError(
            f"[early_stopping] keeps the best global model, but the clients of `{name}` don't receive a whole model",
            'leave out [early_stopping], or write name = "fed_avg" in [algorithm]',
        )
