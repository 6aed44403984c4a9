"""Holds out a part of the training data, so that settings and models are chosen without the test data."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from quorate.core.errors import DataError, RecipeError
from quorate.tasks import Task
from quorate.tasks.data import CompactData, Data
from quorate.tasks.data.held_out import split_indices
from quorate.tasks.data.samples import Samples, subset
from quorate.tasks.data.token_rows import TokenRows


def evaluate_on_held_out(task: Any, share: float) -> Task:
    """Return a task that is evaluated on a held-out part of its training data, instead of the test data.

    Args:
        share: the fraction of the training data to hold out; the rest is trained on.

    Raises:
        RecipeError: if the data can't be divided into samples.
    """
    _require_rows(task)
    is_held = choose_table_rows(task, None, share, "validation")
    if is_held is None:
        is_held = torch.zeros(len(task.train), dtype=torch.bool)
        is_held[split_indices(len(task.train), share, "validation")[1]] = True
    return use_validation_as_test(_move_to_validation(task, is_held), task)


def choose_table_rows(task: Task, positions: Tensor | None, share: float, name: str) -> Tensor | None:
    """Return a mask of the training rows that a stratified split holds out; None if the task makes no such splits.

    Args:
        positions: (n,), indices of the rows to split; None: all.
        name: the name of the setting that holds `share`.
    """
    records = task.records
    if records is None or records.splitter is None or len(records.train) != len(task.train):
        return None
    rows = slice(None) if positions is None else positions.numpy()
    owner = None if task.train.key is None else task.train.key.numpy()[rows]
    target, person = records.train.target[rows], records.train.person[rows]
    return torch.from_numpy(records.splitter.choose(target, person, owner, share, name))


def use_validation_as_test(held: Task, original: Task) -> Task:
    """Return `held` with its validation data as test data, and with the validation data of `original` restored."""
    if held.validation is None:
        return held
    records = held.records
    if records is not None and original.records is not None:
        tested = records.train.select_samples(np.arange(0)) if records.validation is None else records.validation
        records = replace(records, test=tested, validation=original.records.validation)
    return replace(held, test=held.validation, validation=original.validation, records=records)


def _move_to_validation(task: Task, is_held: Tensor) -> Task:
    """Return a task in which the training samples selected by the mask (n,) have become the validation data."""
    kept, held_out = (subset(task.train, each.nonzero()[:, 0]) for each in (~is_held, is_held))
    records = task.records
    if records is not None and len(records.train) == len(task.train):
        train, validation = (records.train.select_samples(each.numpy()) for each in (~is_held, is_held))
        records = replace(records, train=train, validation=validation)
    return replace(task, train=kept, validation=held_out, records=records)


def hold_out(task: Any, share: float, *, by_owner: bool) -> Task:
    """Return a task with validation data: its own, or else a fraction of the training data that is then not trained on.

    The division depends on the data alone, so it is the same for all seeds and engines. If samples have owners
    (`Data.key`), of whom none is in the test data, whole owners are held out, so that the validation data come from new
    owners, too. Otherwise single samples are held out, and each owner keeps at least one. The rows of
    the task `table` are split as its test rows are: by its seed, stratified, and with each group on one side.

    Args:
        by_owner: whether whole owners may be held out; not if the workers are the owners.

    Raises:
        RecipeError: if the data can't be divided into samples.
    """
    if isinstance(task, Task) and (task.validation is not None or task.train.absent):
        return task
    _require_rows(task)
    train, tested = task.train, task.test.key
    is_held, whose = torch.zeros(len(train), dtype=torch.bool), ""
    owners, owner = (is_held.long() if train.key is None else train.key).unique(return_inverse=True)
    if (rows := choose_table_rows(task, None, share, "validation")) is not None:
        is_held = rows
    elif by_owner and len(owners) > 1 and (tested is None or not torch.isin(owners, tested).any()):
        chosen = split_indices(len(owners), share, "validation")[1]
        is_held, whose = torch.isin(owner, chosen), f", all samples of {len(chosen):,} of {len(owners):,} owners,"
    else:
        is_held[split_indices(len(train), share, "validation")[1]] = True
        for lost in (torch.bincount(owner[~is_held], minlength=len(owners)) == 0).nonzero()[:, 0]:
            is_held[(owner == lost).nonzero()[0]] = False
    if not is_held.any():
        raise DataError("no validation data can be held out: the owners have too few samples", "Task(validation=...)")
    note = f"{int(is_held.sum()):,} of {len(train):,} training samples{whose} are held out as validation data"
    if train.has_copies:
        note += "; the DataLoader's sampler repeats samples, so copies of these may be trained on"
    found = _move_to_validation(task, is_held)
    object.__setattr__(found.train, "damage", train.damage)
    return replace(found, notes=[*task.notes, note])


def _require_rows(task: Any) -> None:
    """Raise `RecipeError` unless the task's training data consist of separate samples that can be split."""
    if not isinstance(task, Task) or type(task.train) not in (Data, Samples, CompactData, TokenRows):
        raise RecipeError(
            "validation data can be held out only from data with one sample per row, which this task does not have",
            "give `Task(validation=...)`, or leave out `validation`; in [early_stopping], write validation = 0",
        )
