"""Notes on click logs that are valid, but from which a model would learn badly. They look at the first rows only."""

from __future__ import annotations

import math
import re
from contextlib import closing

import numpy as np
from torch import Tensor

from quorate.tasks.streaming.blocks import read_blocks
from quorate.tasks.streaming.columns import Layout, Schema, split_cells
from quorate.tasks.streaming.hashing import hash_numbers

_LINES = 1000  # in which the values of columns are examined
_VALUES = 20  # different values from which a column counts as a measurement
_ODDS_RATIO, _STANDARD_ERRORS = 2, 5  # by which two shares of clicks must differ
_NUMBER = re.compile(r"-?\d{1,18}([.,]\d+)?([eE]-\d+)?")


def describe_label_shift(first: Tensor, test: Tensor) -> list[str]:
    """Return a note if the click rate of the first training rows is far from that of the test rows.

    Args:
        first: The labels of the first training rows.
        test: The labels of the test rows, of both classes.
    """
    share, test_share = float(first.mean()), float(test.mean())
    pooled = float(first.sum() + test.sum()) / (len(first) + len(test))
    error = math.sqrt(pooled * (1 - pooled) * (1 / len(first) + 1 / len(test)))
    low, high = sorted((share, test_share))
    if high - low <= _STANDARD_ERRORS * error or high * (1 - low) <= _ODDS_RATIO * low * (1 - high):
        return []
    return [
        f"{share:.1%} of the first {len(first):,} training rows are clicks, but {test_share:.1%} of the test rows, so"
        " the predicted probabilities may be far off. Rows are not shuffled: shuffle files that are sorted by label"
    ]


def describe_lost_numbers(layout: Layout, schema: Schema) -> list[str]:
    """Return notes on numbers that all fall into one bin, and on decimal numbers that are hashed as categories."""
    with closing(read_blocks(layout.path, layout.offset)) as blocks:
        lines = next(blocks, b"").split(b"\n", _LINES)[:-1]
    rows = [split_cells(line.decode(errors="replace"), layout.separator) for line in lines]
    notes = []
    for name in (*schema.numbers, *schema.categories):
        place = layout.column_index(name)
        cells = {row[place] for row in rows if place < len(row)}
        values = np.unique([float(cell.replace(",", ".")) for cell in cells if _NUMBER.fullmatch(cell)])
        if len(values) < _VALUES:
            continue
        if name in schema.categories:
            if len(values) > 0.9 * len(cells) and (values % 1).any():
                notes.append(
                    f"`{name}` has decimal numbers, but each value is a category of its own: name the column in"
                    " `numbers` of [task] to bin them"
                )
        elif len(np.unique(hash_numbers(values[None], np.zeros((1, 1), np.uint64)))) == 1:
            notes.append(
                f"the values of `{name}` in the first {len(rows):,} rows, from {values[0]:g} to {values[-1]:g}, all"
                " fall into one bin, so the model can't tell them apart: standardise the column, or round it and name"
                " it in `categories` of [task]"
            )
    return notes
