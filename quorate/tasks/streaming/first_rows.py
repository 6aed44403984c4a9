"""What a sample of a click log shows: numbers that need other bins, and rows that are sorted by their label or user."""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from contextlib import closing
from itertools import groupby

import numpy as np
from torch import Tensor

from quorate.core.errors import DataError
from quorate.tasks.records import Floats
from quorate.tasks.streaming.blocks import read_blocks
from quorate.tasks.streaming.columns import Layout, Schema, split_cells
from quorate.tasks.streaming.hashing import hash_numbers

_LINES = 1000  # in which the values of columns are examined
_VALUES = 20  # different values from which a column counts as a measurement
_LEAST_BINS = 4  # over which the usual values of a column must spread
_ODDS_RATIO, _STANDARD_ERRORS = 2, 5  # by which two shares of clicks must differ
_USER = re.compile(r"(?i)uid|(user|visitor|customer|member)[\W_]?(id)?")
_LEAST_USERS = 10  # whose ascending order is not chance
_REORDER = "sort the rows by time, or shuffle them: (head -n 1 log.csv; tail -n +2 log.csv | shuf) > shuffled.csv"
_NUMBER = re.compile(r"-?\d{1,18}([.,]\d+)?([eE]-\d+)?")


def require_mixed_labels(first: Tensor, last: Tensor) -> None:
    """Raise `DataError` if one end of the training rows has a single label, and chance can't explain that.

    Args:
        first: The labels of the first training rows.
        last: Those of the last ones.
    """
    if any(each.min() == each.max() for each in (first, last)) and _have_other_rates(first, last):
        raise DataError(
            f"{float(first.mean()):.1%} of the first {len(first):,} training rows are clicks, but"
            f" {float(last.mean()):.1%} of the last ones. Rows are streamed in their order, so the model would learn"
            " the label that comes last",
            _REORDER,
        )


def require_mixed_users(layout: Layout, schema: Schema) -> None:
    """Raise `DataError` if the rows of the first block are sorted by a feature that names users, who repeat."""
    for name in filter(_USER.fullmatch, schema.categories):
        cells = _read_columns(layout, [name], -1)[name]
        users = [user for user, _ in groupby(cells)]
        if len(users) < _LEAST_USERS or len(cells) < 2 * len(users):
            continue
        if users in (sorted(users), sorted(users, key=lambda each: (len(each), each))):  # as texts, or as numbers
            raise DataError(
                f"the rows of `{layout.path.name}` are sorted by `{name}`. Rows are streamed in their order, so the"
                " model would see each user in only a few steps, and hardly learn their weights",
                f"{_REORDER}; or leave `{name}` out of the features",
            )


def describe_label_shift(first: Tensor, test: Tensor) -> list[str]:
    """Return a note if the click rate of the first training rows is far from that of the test rows.

    Args:
        first: The labels of the first training rows.
        test: The labels of the test rows, of both classes.
    """
    if not _have_other_rates(first, test):
        return []
    return [
        f"{float(first.mean()):.1%} of the first {len(first):,} training rows are clicks, but {float(test.mean()):.1%}"
        " of the test rows, so the predicted probabilities may be far off"
    ]


def _have_other_rates(first: Tensor, second: Tensor) -> bool:
    pooled = float(first.sum() + second.sum()) / (len(first) + len(second))
    error = math.sqrt(pooled * (1 - pooled) * (1 / len(first) + 1 / len(second)))
    low, high = sorted((float(first.mean()), float(second.mean())))
    return high - low > _STANDARD_ERRORS * error and high * (1 - low) > _ODDS_RATIO * low * (1 - high)


def find_scales(layout: Layout, schema: Schema) -> dict[str, list[float]]:
    """Return a center and a scale for each column of numbers whose values the fixed bins can't tell apart."""
    scales = {}
    for name, cells in _read_cells(layout, schema.numbers).items():
        values = _list_numbers(cells)
        usual = values[len(values) // 10 : len(values) - len(values) // 10]
        bins = np.unique(hash_numbers(usual[None], np.zeros((1, 1), np.uint64)))
        # Whole numbers near 0 already have bins of their own, or share one with a neighbour.
        if len(bins) < min(_LEAST_BINS, (len(usual) + 1) // 2) or len(bins) == 1 < len(usual):
            scales[name] = [float(usual.mean()), float(usual.std())]
    return scales


def describe_hashed_numbers(layout: Layout, schema: Schema) -> list[str]:
    """Return notes on decimal numbers that are hashed as categories."""
    notes = []
    for name, cells in _read_cells(layout, schema.categories).items():
        values = _list_numbers(cells)
        if len(values) >= _VALUES and len(values) > 0.9 * len(cells) and (values % 1).any():
            notes.append(
                f"`{name}` has decimal numbers, but each value is a category of its own: name the column in"
                " `numbers` of [task] to bin them"
            )
    return notes


def _read_cells(layout: Layout, names: Sequence[str]) -> dict[str, set[str]]:
    """Return the different cells of some columns in the first rows."""
    return {name: set(cells) for name, cells in _read_columns(layout, names, _LINES).items()}


def _read_columns(layout: Layout, names: Sequence[str], count: int) -> dict[str, list[str]]:
    """Return the cells of some columns in the first `count` rows of the first block; -1 means all of them."""
    with closing(read_blocks(layout.path, layout.offset)) as blocks:
        lines = next(blocks, b"").split(b"\n", count)[:-1]
    rows = [split_cells(line.decode(errors="replace"), layout.separator) for line in lines]
    places = {name: layout.column_index(name) for name in names}
    return {name: [row[place] for row in rows if place < len(row)] for name, place in places.items()}


def _list_numbers(cells: set[str]) -> Floats:
    """Return the different numbers among cells, ascending."""
    return np.unique([float(cell.replace(",", ".")) for cell in cells if _NUMBER.fullmatch(cell)])
