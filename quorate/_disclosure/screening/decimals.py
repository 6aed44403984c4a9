"""Finds numbers that have more decimals than everybody else's, and rounds them.

If one age is 63.75 and all others are whole, the decimals of the sum of the ages of the dead tell whether she has died.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from quorate._disclosure.people.counting import Mask
from quorate.tasks.records import Floats, Records

EXACT = 6
"""The number of decimals that stands for no rounding. All smaller ones are tested."""


def mark_finer(records: Records) -> Mask:
    """Return whether each row's predictors, target and time need more than 0, 1, ... decimals (n, (p + 2) * EXACT)."""
    values = np.column_stack([records.values, records.target, records.time])
    marks = np.stack([_is_finer(values, decimals) for decimals in range(EXACT)], axis=-1)
    return marks.reshape(len(values), values.shape[1] * EXACT)


def round_records(records: Records, decimals: Sequence[int]) -> Records:
    """Return records whose predictors, target and time have at most these numbers of decimals (p + 2,)."""
    if all(each == EXACT for each in decimals):
        return records
    columns = np.column_stack([records.values, records.target, records.time])
    for index, (values, kept) in enumerate(zip(columns.T, decimals, strict=True)):
        if kept == EXACT:
            continue
        steps = np.rint(np.abs(values) * 10**kept).clip(min=1)  # never 0, whose logarithm is undefined
        if index == len(decimals) - 1:
            steps += steps / 10**kept <= records.entry  # a time stays after its entry
        rounded = np.sign(values) * steps / 10**kept
        values[:] = np.where(_is_finer(values, kept), rounded, values)
    return replace(records, values=columns[:, :-2], target=columns[:, -2], time=columns[:, -1])


def _is_finer(values: Floats, decimals: int) -> Mask:
    return np.asarray(np.abs(values - values.round(decimals)) > 1e-13 * np.abs(values))
