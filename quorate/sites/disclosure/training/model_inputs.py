"""Gives a site's client the repaired rows of a table to train and evaluate on."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy
from dataclasses import replace
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from quorate.federated.client import Client
from quorate.runs.recipe.recipe import Recipe
from quorate.sites.disclosure.study_rows import read_whole_table
from quorate.sites.disclosure.training.even_batches import find_row_weights, use_even_batches
from quorate.sites.disclosure.training.input_columns import Rows, coarsen_columns, locate_inputs
from quorate.sites.disclosure.training.input_rows import repair_rows, require_common_target
from quorate.sites.disclosure.training.update_rules import find_min_cell, uses_dp_sgd
from quorate.sites.disclosure.violations import describe_site_sums
from quorate.sites.home.rules import RuleBroken, Rules
from quorate.tasks import Data, Task
from quorate.tasks.columns.encoding import Feature
from quorate.tasks.records import Integers, Records

_USUAL_WEIGHT_RATIO = 100  # of two classes, which is allowed however few rows a site has


def protect_inputs(
    clients: Client, number: int, shard: Tensor, recipe: Recipe, rules: Rules, data: Path, log: Callable[[str], None]
) -> Client:
    """Return a client function none of whose inputs rests on a few people; `clients` if the recipe needs no repair.

    Raises:
        RuleBroken: If the rows can't be repaired.
    """
    min_cell = find_min_cell(recipe, rules)
    if min_cell == 1:
        return clients
    task = clients.training.task
    features = _find_features(task)
    _require_choice_of_rows(recipe, features[-1])
    positions = clients.local(number, 0, shard, {}).shard
    trained_on = positions.numpy()
    if not recipe.study.true_rows:  # for which the exit gate has required an approval
        task = _repair_task(clients, trained_on, recipe, rules, log)
        clients = _replace_task(clients, task)
    if uses_dp_sgd(recipe):
        return clients
    if clients.protected is not None and not rules.site_sums:
        _require_no_site_column(_read_rows(task.train).select(trained_on), features, read_whole_table(recipe, data))
    _require_moderate_weights(task, positions, min_cell)
    if clients.protected is not None and clients.protected.has_proofs:  # the verifier needs the batches
        return clients
    if clients.settings.batch != "full" and clients.settings.batch < min_cell:
        log(f"`min_cell = {min_cell}`: this site's batches have at least {min_cell} rows")
    return use_even_batches(clients, min_cell)


def _require_choice_of_rows(recipe: Recipe, target: Feature) -> None:
    """Raise `RuleBroken` if a numeric target would lose its extreme values, and the recipe has not accepted that.

    Whether this site has any does not count, since a refusal would reveal it.
    """
    if target.categories or recipe.study.true_rows is not None or uses_dp_sgd(recipe) or recipe.rules.before_0_10:
        return
    raise RuleBroken(
        f"`min_cell` replaces the highest and lowest values of the target `{target.name}`, which biases the"
        " predictions: write `true_rows = true` in [study] to ask the operators for the true values, or"
        " `true_rows = false` to accept that"
    )


def _repair_task(
    clients: Client, trained_on: Integers, recipe: Recipe, rules: Rules, log: Callable[[str], None]
) -> Task:
    """Return the client's task without rare and extreme values."""
    task = clients.training.task
    features = _find_features(task)
    min_cell = find_min_cell(recipe, rules)
    reference = _read_rows(task.train).select(trained_on)
    require_common_target(reference, features[-1], min_cell)

    def change(kind: str, data: Data) -> Data:
        """Limit rows to the frequent values of the training rows, repair those that are trained on, and log it."""
        original = _read_rows(data)
        rows = coarsen_columns(original, reference, features, min_cell)
        if kind == "training":
            for fold in _split_folds(clients, trained_on):
                repaired = original.select(fold)
                if not uses_dp_sgd(recipe):  # its accounting assumes that no person changes the rows of others
                    repaired = repair_rows(repaired, features, min_cell, rules.max_leverage)
                rows.x[fold] = repaired.x
                rows.y[fold] = repaired.y
        changes = _describe_changes(original, rows, features)
        if changes:
            where = f"{changes} of {len(data)} {kind} rows"
            if kind != "training":
                where += ", unless you have approved this run"
            log(f"`min_cell = {min_cell}`: rare or extreme values are replaced: {where}")
        return _write_rows(data, rows)

    task = replace(task, train=change("training", task.train), test=change("test", task.test))
    if task.validation is not None:
        task = replace(task, validation=change("validation", task.validation))
    return task


def _describe_changes(before: Rows, after: Rows, features: Sequence[Feature]) -> str:
    """Return the number of changed rows of each column; "" if there are none."""
    is_changed = before.x != after.x
    counts = {each.name: is_changed[:, place].any(axis=1).sum() for each, place in locate_inputs(features)}
    counts[features[-1].name] = (before.y != after.y).sum()
    return ", ".join(f"`{name}` in {count}" for name, count in counts.items() if count)


def _find_features(task: Task) -> Sequence[Feature]:
    """Return the encodings of a table's predictors and target.

    Raises:
        RuleBroken: If they don't describe the inputs, as in a user's task that transforms them.
    """
    stored = [Feature.model_validate(each) for each in task.settled.get("features", ())]
    features: Sequence[Feature] = getattr(task.read_rows, "features", stored)
    width = sum(each.width for each in features[:-1])
    if not task.train.in_memory or task.train.x.shape[1:] != (width,) or task.train.y.dim() != 1:
        raise RuleBroken(
            "the task's samples are not those of its `features`, so they can't be checked: that needs `min_cell = 1`"
            " in the rules and in [study]"
        )
    return features


def _split_folds(clients: Client, trained_on: Integers) -> list[Integers]:
    """Return the rows of each fold, since updates with and without a fold differ by its rows; or all rows as one."""
    if not clients.study.folds:
        return [trained_on]
    folds = clients.fold_rows.assigned.numpy()[trained_on]
    return [trained_on[folds == each] for each in np.unique(folds)]


def _require_no_site_column(rows: Rows, features: Sequence[Feature], table: Records) -> None:
    """Raise `RuleBroken` for a predictor with one value in the whole table, whose gradient may be this site's own.

    The first category, such as "no", and a number's center are allowed. If a column tells sites apart, another site has
    another value, and refuses. Clearing the column would leave random weights, which predictions use.
    """
    for (feature, place), values in zip(locate_inputs(features), table.values.T, strict=True):
        distinct = np.unique(values[~np.isnan(values)])
        if len(distinct) != 1:
            continue
        is_unusual = distinct[0] != 0 if feature.kind == "category" else rows.x[:, place.start].any()
        if is_unusual:
            cause = describe_site_sums(f"`{feature.name}`, which has one value at this site")
            raise RuleBroken(f"{cause}, or `predictors` without this column")


def _require_moderate_weights(task: Task, positions: Tensor, min_cell: int) -> None:
    """Raise `RuleBroken` if class weights let one row outweigh all rows of another class by far."""
    weights = find_row_weights(task, positions)
    if weights.max() > max(_USUAL_WEIGHT_RATIO, len(positions)) * weights.min():
        raise RuleBroken(
            f"`min_cell = {min_cell}`, and with these `class_weights` one row outweighs a whole class",
            f"use weights that differ by a factor of at most {_USUAL_WEIGHT_RATIO}",
        )


def _read_rows(data: Data) -> Rows:
    """Return samples as arrays; without origins, each sample counts as a person."""
    people = np.arange(len(data)) if data.origins is None else data.origins.amax(dim=1).numpy()
    return Rows(data.x.double().numpy(), data.y.double().numpy(), people)


def _write_rows(data: Data, rows: Rows) -> Data:
    """Return a copy of the samples with other inputs and targets."""
    x = torch.from_numpy(rows.x).to(data.x.dtype)
    y = torch.from_numpy(rows.y).to(data.y.dtype)
    return replace(data, x=x, y=y).set_origins(data.origins)


def _replace_task(clients: Client, task: Task) -> Client:
    """Return a client function with the same model, which from now on gets its batches from another task."""
    training = copy(clients.training)
    training.task = task
    training.train = task.train.with_device(training.device)
    training.gradient.data = training.train
    return replace(clients, training=training)
