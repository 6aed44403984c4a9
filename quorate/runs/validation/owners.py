"""The data and the number of workers of a fold's training, in programs without a federation's server."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import torch
from torch import Tensor

from quorate.federated.folds import Fold, FoldRows
from quorate.runs.recipe.definition import Recipe
from quorate.runs.recipe.partitions import divides_by_owner
from quorate.runs.recipe.study_requests import MAX_SITES
from quorate.tasks import Data, Task
from quorate.tasks.data.samples import subset


def count_owners(data: Data) -> int:
    """Return the number of data owners, which is the number of distinct keys; 1 if the data have no keys."""
    return 1 if data.key is None else len(data.key.unique())


def divide_by_owner(data: Data) -> list[Tensor]:
    """Return the positions of each owner's samples, in the order of their keys; very many owners count as one."""
    if data.key is None or count_owners(data) > MAX_SITES:
        return [torch.arange(len(data))]
    return [(data.key == key).nonzero()[:, 0] for key in data.key.unique()]


def remove_fold(rows: FoldRows, sites: Sequence[Tensor], fold: Fold) -> Task:
    """Return the task without a fold's rows; a left-out site's rows are also removed from test and validation data."""
    task = replace(rows.training.task, records=None)
    if fold.design == "cross_validation":
        return replace(task, train=subset(task.train, rows.exclude(torch.arange(len(task.train)), fold)))
    assert task.train.key is not None
    key = task.train.key[sites[fold.number][0]]

    def remove(data: Data) -> Data:
        """Return the data without the rows of the left-out site."""
        return data if data.key is None else subset(data, (data.key != key).nonzero()[:, 0])

    validation = None if task.validation is None else remove(task.validation)
    return replace(task, train=remove(task.train), test=remove(task.test), validation=validation)


def count_workers(recipe: Recipe, size: int, data: Data) -> int:
    """Return the number of workers for a subset of the data: fewer, if a natural partition has too few owners left."""
    if not divides_by_owner(recipe.tables, recipe.folder):
        return size
    return size - max(0, recipe.plan(size).trainers - count_owners(data))
