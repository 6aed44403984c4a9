"""Sums row counts over all sites of a federation, expressed as a task that needs one training step.

The loss is minus the model's output, which is linear in the parameters. So one step of gradient descent with learning
rate 1 turns zero parameters into the mean of the inputs: a site's counts. Averaging the models of all sites gives the
mean counts, with the same protection as any other update.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from quorate.core import registry
from quorate.core.errors import MissingFile, RecipeError
from quorate.tasks import Data, Task
from quorate.tasks.columns import ByName
from quorate.tasks.columns.coarse_counts import coarsen_columns
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.shared import SharedColumn, count_rows, features
from quorate.tasks.common.properties import find_properties

SHARES = "shares"
"""The name of the function in a task's module that returns the columns on which sites must agree, and the target."""
LARGEST = float(1 << 24)
"""The maximum count of rows in one histogram bin."""


class Sum(nn.Module):
    """A linear model without a bias, whose parameters are 0 at first; (n, d) -> (n,)."""

    def __init__(self, size: int) -> None:
        """Create the `size` weights of a linear model without a bias, all zero."""
        super().__init__()
        self.total = nn.Parameter(torch.zeros(size))

    def forward(self, x: Tensor) -> Tensor:
        """Return the product of inputs and parameters."""
        return x @ self.total


def row_counts(
    *,
    recipe_folder: Path,
    data: Path | None = None,
    task: Mapping[str, Any],
    columns: Sequence[Mapping[str, Any]],
    protect: Callable[[np.ndarray], np.ndarray] | None = None,
) -> Task:
    """Return a task whose single training step yields this site's row counts for the given columns.

    Args:
        recipe_folder: the folder of the recipe.
        task: the [task] table whose data are counted.
        columns: the columns to count, with their bins; see `quorate.tasks.columns.shared.SharedColumn`.
        protect: function that adds noise to the counts before anything else uses them.
    """
    agreed = [SharedColumn.model_validate(each) for each in columns]
    size = sum(each.size for each in agreed)
    origins = None
    try:
        own, _ = own_columns(task, recipe_folder, data)
        origins = next((each.origins for each in own.values()), None)
        if protect is None:
            counts = count_rows(coarsen_columns(own, agreed), agreed)
        else:  # the noise is calibrated to exact counts
            counts = protect(count_rows(own, agreed))
        row = torch.from_numpy(counts).float().clamp(max=LARGEST)
    except MissingFile:  # on a server without data of its own
        row = torch.zeros(size)
    both = Data(row.expand(2, -1), torch.zeros(2))  # of a single sample, nothing is sent
    both.set_origins(None if origins is None else origins.unique().expand(2, -1))
    return Task(lambda: Sum(size), lambda output, y: -output.mean(), both, Data(torch.zeros(0, size), torch.zeros(0)))


def derive_task_settings(agreed: Sequence[SharedColumn], total: np.ndarray, deviation: float = 0.0) -> dict[str, Any]:
    """Derive the task settings `features` and `l2` from the row counts of all sites.

    Args:
        total: the counts summed over all sites.
        deviation: standard deviation of the noise in the counts.
    """
    from quorate.tasks.table import WEIGHT_DECAY

    found = [each.model_dump(mode="json", exclude_defaults=True) for each in features(agreed, total, deviation)]
    return {"features": found, "l2": WEIGHT_DECAY / max(1.0, float(total[-agreed[-1].size :].sum()))}


def shares(task: Mapping[str, Any], folder: Path) -> bool:
    """Return whether a [task] still needs counts from all sites to determine its `features`."""
    return find_properties(task["name"], folder).reads_table and not task.get("features")


def own_columns(task: Mapping[str, Any], folder: Path, data: Path | None) -> tuple[ByName[Column], str]:
    """Read this site's local data, and return its columns and the name of the target column.

    Raises:
        QuorateError: if they can't be read.
    """
    task = {key: value for key, value in task.items() if key != "weights"}  # a setting of every task
    made = registry.build("task", task, {"data": data, "recipe_folder": folder}, folder)
    read_columns = getattr(sys.modules[made.func.__module__], SHARES, None)
    if read_columns is None:
        raise RecipeError(
            f"task `{task['name']}` declares `reads_table`, but its module has no function `{SHARES}`",
            f"from quorate.tasks.table import {SHARES}",
        )
    return read_columns(**made.keywords)  # type: ignore[no-any-return]
