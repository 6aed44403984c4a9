"""A note for runs that can't weight their workers by the normaliser of the loss."""

from __future__ import annotations

from typing import TYPE_CHECKING

from quorate.core.program_traits import get_traits
from quorate.programs.common.whole_batch import takes_mean
from quorate.training.training import Training

if TYPE_CHECKING:
    from quorate.runs.recipe.recipe import Recipe
    from quorate.training.prepared import PreparedTask


def joins_batches(recipe: Recipe) -> bool:
    """Return whether the recipe's program computes the same gradient as if all workers' batches were one batch."""
    return recipe.plan(recipe.workers).joins_batches and takes_mean(recipe.exchange)


def describe_loss(recipe: Recipe, training: PreparedTask) -> list[str]:
    """Return a note on how workers' losses are weighted, if that differs from a plain loop over all their samples.

    Raises:
        RecipeError: if the loss can't be computed by a divided model.
    """
    if not isinstance(training, Training) or not training.joins_batches or training.task.train.absent:
        return []
    if recipe.privacy.example_clip_norm is not None or not training.loss_weights.vary or joins_batches(recipe):
        return []
    name = recipe.tables["program"]["name"]
    if all(each.is_sum for each in training.loss_weights.terms):
        what, how = "is a sum over the samples", "averages the workers' sums"
    else:
        what = "is divided by a number of labels or a sum of weights"
        how = "lets each worker use its own divisor, and weights workers by their numbers of samples"
    where = ", where it chooses `local_sgd`," if get_traits(recipe.program).chooses_strategy else ""
    return [
        f"the loss {what}: `{name}`{where} {how}; `synchronous_sgd` with the aggregator `mean` computes the gradient of"
        " all samples of a step as one batch"
    ]
