"""What a recipe's [study] asks of a run that trains by gradient steps."""

from __future__ import annotations

from quorate.runs.recipe.definition import Recipe

MAX_SITES = 50
"""The largest number of sites that are left out in turn, or get their own metrics."""


def is_trained(recipe: Recipe) -> bool:
    """Return whether a recipe's program takes gradient steps; `regression` carries out its [study] by itself."""
    return recipe.plan(recipe.workers).trains


def trains_folds(recipe: Recipe) -> bool:
    """Return whether [study] makes a run train additional models, for cross-validation or leave-one-site-out."""
    return bool(recipe.study.folds or recipe.study.leave_one_site_out) and is_trained(recipe)


def has_study(recipe: Recipe) -> bool:
    """Return whether [study] asks for something after training: validation folds, or the cohort's description."""
    return trains_folds(recipe) or (bool(recipe.study.describe) and is_trained(recipe))
