"""Noisy row counts, with which sites agree on the columns of their tables when DP-SGD protects each row.

A row adds 1 to one count of each column: of its category, its range, or missing values. So it moves the counts of k
columns by a distance of sqrt(k), and each site adds Gaussian noise of `count_noise_multiplier` times that. Three such
releases are charged: the names of categories, and two counts of all columns. Names and kinds of columns have no noise.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import NormalDist
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from quorate.core.errors import RecipeError
from quorate.privacy.differential.accounting import Release
from quorate.privacy.differential.ledger import Charge
from quorate.privacy.differential.noise import add_gaussian
from quorate.privacy.differential.randomness import system_randomness
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks import Task

if TYPE_CHECKING:
    from quorate.tasks.columns import ByName
    from quorate.tasks.columns.kinds import Column
    from quorate.tasks.columns.shared import SharedColumn

RELEASES = 3
_UNLIKELY = 1e-10  # probability that the name of a category leaves a site that a single row has


def count_noise_std(recipe: Recipe, columns: int) -> float:
    """Return the standard deviation of the noise that a site adds to the counts of `columns` columns; 0 without DP-SGD.

    Raises:
        RecipeError: if the recipe uses client-level differential privacy.
    """
    if recipe.privacy.noise_multiplier:
        raise RecipeError(
            "the sites agree on the columns of their tables by counting rows, and noise that hides a whole site would"
            " drown these counts",
            "copy [[task.features]] from the recipe.toml of a run on public or simulated rows; or protect each row:"
            " example_noise_multiplier = 1.0",
        )
    is_private = recipe.privacy.example_noise_multiplier > 0
    return recipe.privacy.count_noise_multiplier * math.sqrt(columns) if is_private else 0.0


def count_privacy_charges(recipe: Recipe, clients: Sequence[str], times: int = RELEASES) -> list[Charge]:
    """Return the clients' privacy charges for releasing row counts; [] if the counts are exact or not needed."""
    from quorate.tasks.columns.counting import shares

    task = recipe.tables["task"]
    if not recipe.privacy.example_noise_multiplier or not shares(task, recipe.folder):
        return []
    return [Charge(Release(recipe.privacy.count_noise_multiplier), tuple(clients), times, unit="example")]


def describe_shared_columns(
    recipe: Recipe, columns: ByName[Column], target: str, rows_per_person: int = 1
) -> list[SharedColumn]:
    """Return the description of its columns that a site shares; see `quorate.tasks.columns.shared.disclose_columns`.

    Args:
        rows_per_person: the largest number of rows of one person. With noise, a category that only one person has must
            almost never be named.
    """
    from quorate.tasks.columns.shared import disclose_columns

    known = recipe.tables["task"].get("categories")
    if not count_noise_std(recipe, 1):
        return disclose_columns(columns, target, known)

    def least(count: int) -> float:
        """Return the smallest noisy count at which a category may be named, given the number of columns."""
        return rows_per_person - NormalDist().inv_cdf(_UNLIKELY) * count_noise_std(recipe, count)

    return disclose_columns(
        columns, target, known, least, lambda counts, count: add_count_noise(counts, count_noise_std(recipe, count))
    )


def add_count_noise(counts: np.ndarray, deviation: float) -> np.ndarray:
    """Return counts (n,) with Gaussian noise."""
    found = torch.from_numpy(counts.astype(np.float64))
    add_gaussian(found, deviation, system_randomness())
    return found.numpy()


def noisy_row_counts(
    *,
    recipe_folder: Path,
    data: Path | None = None,
    task: Mapping[str, Any],
    columns: Sequence[Mapping[str, Any]],
    deviation: float,
) -> Task:
    """Return the task that counts rows, with noise; see `quorate.tasks.columns.counting.row_counts`."""
    from quorate.tasks.columns.counting import row_counts

    return row_counts(
        recipe_folder=recipe_folder,
        data=data,
        task=task,
        columns=columns,
        protect=lambda counts: add_count_noise(counts, deviation),
    )
