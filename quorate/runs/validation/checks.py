"""Rejects a [study] that a task's model or rows don't allow, and describes how many models it trains."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.federated.folds import Fold, FoldRows, list_designs
from quorate.federated.statistics.records import find_schema
from quorate.runs.recipe.recipe import Recipe, check
from quorate.runs.recipe.study_requests import MAX_SITES, trains_folds
from quorate.runs.recipe.tables.check_study import check_study
from quorate.runs.validation.owners import count_owners, count_workers, divide_by_owner, remove_fold
from quorate.tasks.data import CompactData, Data
from quorate.tasks.data.samples import Samples
from quorate.tasks.data.token_rows import TokenRows
from quorate.training.training import Training

if TYPE_CHECKING:
    from quorate.training.prepared import PreparedTask


def check_data(recipe: Recipe, training: PreparedTask, has_all_rows: bool) -> None:
    """Refuse a [study] that the task's model or its rows don't allow; see `check_study`.

    Raises:
        RecipeError: With what to write.
    """
    check_study(recipe)  # the number of workers may have changed
    data = training.task.train
    has_samples = data.absent or type(data) in (Data, Samples, CompactData, TokenRows)
    if not isinstance(training, Training) or not has_samples or (schema := find_schema(training)) is None:
        raise RecipeError(
            "[study] needs one class or number for each sample, and a loss of PyTorch such as cross-entropy or MSE",
            'leave out [study], or use name = "table" in [task]',
        )
    if recipe.study.describe:
        from quorate.statistics import cohort

        cohort.build_statistics(schema, recipe.study, recipe.workers)
    is_federated, rows = recipe.plan(recipe.workers).federated, FoldRows(training, schema, recipe.study.folds)
    if data.absent or not has_all_rows:
        return
    sites = training.shards if is_federated else divide_by_owner(training.task.train)
    if recipe.study.folds:
        _require_filled_folds(rows)
    if recipe.study.leave_one_site_out:
        _require_separate_sites(rows, sites, len(sites) if is_federated else count_owners(training.task.train))
    if not is_federated:
        _require_workers(recipe, rows, sites)


def _require_filled_folds(rows: FoldRows) -> None:
    """Raise RecipeError if the training data have too few rows or groups to fill all folds."""
    filled = len(set(rows.assigned.tolist()) - {-1})
    if filled < rows.folds:
        people = f"{rows.records.count_people():,} {'groups' if rows.schema.has_groups else 'rows'}"
        raise RecipeError(
            f"`folds` is {rows.folds}, but the {people} of the training data fill only {filled}",
            f"folds = {filled}" if filled > 1 else "more data",
        )


def _require_separate_sites(rows: FoldRows, sites: Sequence[Tensor], count: int) -> None:
    """Reject too few or too many sites, and groups with rows at several sites, which would leak into training."""
    if not 2 <= count <= MAX_SITES:
        raise RecipeError(
            f"`leave_one_site_out` needs 2 to {MAX_SITES} sites, and the data have {count:,}: each file is one, or each"
            " value of the task's `owner`",
            "name several files or an `owner` in [task], or write folds = 5 in place of `leave_one_site_out`",
        )
    site = torch.zeros(rows.training.samples, dtype=torch.int64)
    for number, positions in enumerate(sites):
        site[positions] = number
    of_records = site.numpy()[rows.records.position]
    if not np.array_equal(of_records, of_records[rows.first_rows]):
        raise RecipeError(
            "some groups have rows at several sites, so the model without a site would still know its people",
            "name = \"natural\" in [partition], which keeps each owner's rows together, and its ids apart from others'",
        )


def _require_workers(recipe: Recipe, rows: FoldRows, sites: Sequence[Tensor]) -> None:
    """Refuse a program or a partition that does not work on the data of some fold."""
    for design, count in list_designs(recipe.study, len(sites)).items():
        for fold in (Fold(design, number) for number in range(count)):
            task = remove_fold(rows, sites, fold)
            size = count_workers(recipe, recipe.workers, task.train)
            try:
                if size != recipe.workers:
                    check(replace(recipe, workers=size, cluster=Cluster()))
                recipe.partition(task.train, recipe.plan(size).trainers, recipe.rand.fold("partition"))
                selected_on = task.test if task.validation is None else task.validation
                if recipe.early_stopping.metric is not None and not len(selected_on):
                    raise RecipeError("[early_stopping] has no data to measure on", "a larger `validation`")
            except RecipeError as error:
                raise RecipeError(f"without {fold.describe()}, {error.problem}", error.hint) from error


def describe_trainings(recipe: Recipe, training: PreparedTask) -> list[str]:
    """Return a sentence on how many models a run trains, for `quorate check` and its start; [] if only one."""
    if not trains_folds(recipe):
        return []
    is_federated = recipe.plan(recipe.workers).federated
    designs = list_designs(recipe.study, recipe.workers if is_federated else count_owners(training.task.train))
    names = {"cross_validation": "fold", "leave_one_site_out": "site"}
    parts = [
        "one on all training rows",
        *(f"{count} without one {names[each]} each" for each, count in designs.items()),
    ]
    simulated = "" if is_federated else "; the others are simulated on this machine's CPU"
    return [
        f"the run trains {1 + sum(designs.values())} models: {', '.join(parts)}. Its model, times and bytes are those"
        f" of the first{simulated}"
    ]
