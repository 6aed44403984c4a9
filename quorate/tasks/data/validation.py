"""Holds out a part of the training data, so that settings are chosen without the test data."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from quorate.core.errors import RecipeError
from quorate.tasks import Task
from quorate.tasks.data import CompactData, Data
from quorate.tasks.data.held_out import divided
from quorate.tasks.data.samples import Samples, subset


def on_training_data(task: Any, share: float) -> Task:
    """Return a task that is evaluated on a part of its training data, in place of the test data.

    Args:
        share: of the training data; the others are left for the training.

    Raises:
        RecipeError: if the data can't be divided into samples.
    """
    if not isinstance(task, Task) or type(task.train) not in (Data, Samples, CompactData):
        raise RecipeError(
            "`validation` is for data with a sample in each row, unlike this task's", "leave out `validation`"
        )
    kept, held_out = divided(len(task.train), share, "validation")
    return replace(task, train=subset(task.train, kept), test=subset(task.train, held_out))
