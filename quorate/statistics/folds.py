"""Divide a site's rows into the folds of a cross-validation."""

from __future__ import annotations

import numpy as np
import torch

from quorate.core.prng import Rand
from quorate.tasks.records import Integers, Records, Schema


def assign_folds(records: Records, schema: Schema, folds: int, rand: Rand) -> Integers:
    """Return the fold (n,) of each row. A person's rows stay together, and classes are spread evenly.

    Args:
        rand: The random stream of this site's division.
    """
    people, rows = np.unique(records.person, return_inverse=True)
    strata = np.zeros(len(people))
    if schema.target.categories:
        np.maximum.at(strata, rows, records.target if schema.event is None else records.target == schema.event)
    generator = rand.generator()
    shuffled = torch.randperm(len(people), generator=generator).numpy()
    order = shuffled[np.argsort(strata[shuffled], kind="stable")]
    assigned = np.empty(len(people), dtype=np.int64)
    assigned[order] = (np.arange(len(people)) + int(torch.randint(folds, (), generator=generator))) % folds
    return assigned[rows]
