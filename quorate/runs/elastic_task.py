"""The task of workers that may join and leave, each of which has all data."""

from __future__ import annotations

from pathlib import Path

from quorate.core.prng import Rand
from quorate.runs.recipe.recipe import Recipe
from quorate.training.elastic_sampler import ElasticTraining
from quorate.training.prepared import PreparedTask


def load_elastic_training(recipe: Recipe, data: Path | None) -> ElasticTraining:
    """Load a recipe's task for elastic workers."""
    return ElasticTraining(recipe.task(data), Rand(recipe.seed), recipe.tables["program"].get("batch", 32))


def with_all_data(recipe: Recipe, training: PreparedTask) -> ElasticTraining:
    """Convert a loaded task to an `ElasticTraining`, in which every worker has access to all data."""
    if isinstance(training, ElasticTraining):
        return training
    return ElasticTraining(training.task, training.rand, recipe.tables["program"].get("batch", 32))
