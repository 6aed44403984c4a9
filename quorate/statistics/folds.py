"""Divide a site's rows into the folds of a cross-validation."""

from __future__ import annotations

import hashlib

import numpy as np
import torch

from quorate.core.prng import Rand
from quorate.tasks.records import Floats, Integers, Records, Schema


def assign_folds(records: Records, schema: Schema, folds: int, rand: Rand) -> Integers:
    """Return the fold (n,) of each row, from 0.

    A person's rows stay together, and the folds' numbers of people differ by one at most. With fewer people than folds,
    some folds are empty. Each class is spread evenly over the folds, and so are the low and high values of a numeric
    target. The result depends on the order of the rows and on their targets, but not on the predictors, or on the
    numbers that stand for people.

    Args:
        rand: The random stream of the division. Sites may share it: they still begin with different folds.
    """
    _, first_rows, person = np.unique(records.person, return_index=True, return_inverse=True)
    person = first_rows.argsort().argsort()[person]  # numbered by first appearance
    count = len(first_rows)
    digest = hashlib.sha256(records.target.astype("<f4").tobytes()).hexdigest()
    generator = rand.fold(digest).generator()

    def shuffle(length: int) -> Integers:
        """Return a random permutation of `range(length)` as a NumPy array."""
        return torch.randperm(length, generator=generator).numpy()

    shuffled = shuffle(count)
    order = shuffled[np.argsort(_summarize_people(records, schema, person, count)[shuffled], kind="stable")]
    if schema.target.categories:
        dealt = np.resize(shuffle(folds), count)
    else:  # in a fixed cycle, one fold would get the lowest value of each block
        dealt = torch.rand(-(-count // folds), folds, generator=generator).argsort(dim=1).view(-1)[:count].numpy()
    assigned = np.empty(count, dtype=np.int64)
    assigned[order] = dealt
    return assigned[person]


def _summarize_people(records: Records, schema: Schema, person: Integers, count: int) -> Floats:
    """Return the stratum of each person: whether they had the event, their last class, or their mean target."""
    strata = np.zeros(count)
    if schema.target.categories:
        np.maximum.at(strata, person, records.target if schema.event is None else records.target == schema.event)
        return strata
    np.add.at(strata, person, records.target)
    return strata / np.bincount(person, minlength=count)
