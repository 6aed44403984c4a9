"""The additional training runs that validate a model: one without each fold of the rows, one without each site.

The folds of a task follow from its rows and the seed. Each owner's rows are divided by themselves, so a site that has
its own rows only finds the same folds as a simulation that has those of all sites.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor

from quorate.core.errors import RunError
from quorate.core.settings import StudySettings
from quorate.federated.statistics.records import read_targets
from quorate.statistics.folds import assign_folds
from quorate.tasks.records import Integers, Records, Schema
from quorate.training.training import Training

FoldDesign = Literal["cross_validation", "leave_one_site_out"]

FOLD, LEFT_OUT = "fold", "site_left_out"
"""Numbers of a training request and its reply: the fold, or the site, that the training must not see."""


class Fold(NamedTuple):
    """One validation training run, which leaves out a fold of the rows or a site.

    Args:
        number: The number of the fold, or of the site that is left out, from 0.
    """

    design: FoldDesign
    number: int

    @property
    def numbers(self) -> dict[str, float]:
        """The entry that identifies this fold in the `numbers` of requests and replies."""
        return {FOLD if self.design == "cross_validation" else LEFT_OUT: float(self.number)}

    def describe(self, names: Mapping[int, str] | None = None) -> str:
        """Describe what is left out, such as "fold 2", given the names of sites by their numbers."""
        if self.design == "cross_validation":
            return f"fold {self.number + 1}"
        return f"`{names[self.number]}`" if names and self.number in names else f"site {self.number}"


def list_designs(study: StudySettings, sites: int) -> dict[FoldDesign, int]:
    """Return the number of training runs for each kind of validation that the study's settings ask for."""
    counts: dict[FoldDesign, int] = {
        "cross_validation": study.folds,
        "leave_one_site_out": sites if study.leave_one_site_out else 0,
    }
    return {design: count for design, count in counts.items() if count}


def read_fold(numbers: Mapping[str, float], study: StudySettings, sites: int) -> Fold | None:
    """Return the fold that a request's `numbers` name; None for the main training run on all rows.

    Raises:
        RunError: If the study's settings have no such fold.
    """
    named = {name: numbers[name] for name in (FOLD, LEFT_OUT) if name in numbers}
    if not named:
        return None
    for design, count in list_designs(study, sites).items():
        for number in range(count):
            if Fold(design, number).numbers == named:
                return Fold(design, number)
    raise RunError(
        "the server asks to leave out a fold or site that [study] in this client's recipe does not have",
        "start server and clients with the same recipe",
    )._declare_public(remedy="start server and clients with the same recipe")


@dataclass(frozen=True)
class FoldRows:
    """The training rows of a task, divided into folds."""

    training: Training
    schema: Schema
    folds: int

    @cached_property
    def records(self) -> Records:
        """The records of all training rows."""
        task = self.training.task
        if task.records is not None:
            return task.records.train
        return read_targets(task.train, torch.arange(self.training.samples), self.schema)

    @cached_property
    def first_rows(self) -> Integers:
        """The index (n,) of the first record of each record's person."""
        _, first, person = np.unique(self.records.person, return_index=True, return_inverse=True)
        return first[person]

    @cached_property
    def assigned(self) -> Tensor:
        """The fold (n,) of each training sample; -1 if it has no target."""
        rows, key = self.records, self.training.task.train.key
        owners = np.zeros(len(rows)) if key is None else key.numpy()[rows.position]
        folds, rand = np.zeros(len(rows), dtype=np.int64), self.training.rand.fold("folds")
        order = np.argsort(owners, kind="stable")
        for own in np.split(order, np.flatnonzero(np.diff(owners[order])) + 1):
            folds[own] = assign_folds(rows.select(own), self.schema, self.folds, rand)
        assigned = torch.full((self.training.samples,), -1)
        # A person whom several owners have stays in one fold, too.
        assigned[torch.tensor(rows.position)] = torch.from_numpy(folds[self.first_rows])
        return assigned

    def exclude(self, positions: Tensor, fold: Fold | None) -> Tensor:
        """Return positions in the training data without those of a cross-validation's fold."""
        if fold is None or fold.design != "cross_validation":
            return positions
        return positions[self.assigned[positions] != fold.number]
