"""The data and the number of workers of a fold's training, in programs without a federation's server."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from quorate.federated.folds import Fold, FoldRows
from quorate.runs.recipe.recipe import Recipe
from quorate.tasks import Data, Task
from quorate.tasks.data.samples import subset

MAX_SITES = 50
"""The largest number of sites that are left out in turn, or get measures of their own."""


def count_owners(data: Data) -> int:
    """Return the number of different keys; 1 if the data have none."""
    return 1 if data.key is None else len(data.key.unique())


def divide_by_owner(data: Data) -> list[Tensor]:
    """Return the positions of each owner's samples, in the order of their keys; very many owners count as one."""
    if data.key is None or count_owners(data) > MAX_SITES:
        return [torch.arange(len(data))]
    return [(data.key == key).nonzero()[:, 0] for key in data.key.unique()]


def remove_fold(rows: FoldRows, sites: Sequence[Tensor], fold: Fold) -> Task:
    """Return a task without the rows of a fold. Those of a site also leave the data on which a model is selected."""
    task = replace(rows.training.task, records=None)
    if fold.design == "cross_validation":
        return replace(task, train=subset(task.train, rows.exclude(torch.arange(len(task.train)), fold)))
    assert task.train.key is not None
    key = task.train.key[sites[fold.number][0]]

    def remove(data: Data) -> Data:
        return data if data.key is None else subset(data, (data.key != key).nonzero()[:, 0])

    validation = None if task.validation is None else remove(task.validation)
    return replace(task, train=remove(task.train), test=remove(task.test), validation=validation)


def count_workers(recipe: Recipe, size: int, data: Data) -> int:
    """Return the number of workers for some of the training data: fewer, if each has owners, and too few are left."""
    if recipe.tables["partition"]["name"] != "natural":
        return size
    return size - max(0, recipe.plan(size).trainers - count_owners(data))
