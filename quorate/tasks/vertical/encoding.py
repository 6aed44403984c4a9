"""Encodes table columns as model inputs, with the same number of inputs for each column, whatever its kind.

So the shape of the model follows from the names of the columns. A number is encoded piecewise linearly: its range is
divided into bins, and entry t is the share of bin t that lies below the number. A text is one-hot: the most frequent
texts have an entry each, and all others share the last one. A missing value is all 0. Bins and frequent texts are those
of the party's own table.

Two inputs for a logistic regression follow the bins: the standardised number, and the cell's level. A level is a
category, or the fact that the cell is missing. It is given as its index divided by the number of levels.

Source: Gorishniy, Rubachev and Babenko, "On embeddings for numerical features in tabular deep learning", NeurIPS 2022,
section 3.2 (piecewise linear encoding, with bins between quantiles). Here, these are quantiles of the distinct values:
otherwise a column that is mostly 0 would have few bins for the other values.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

import polars as pl
import torch
from torch import Tensor

from quorate.tasks.columns.encoding import as_text, lookup_indices
from quorate.tasks.columns.kinds import Column
from quorate.tasks.data_gate.column_settings import Kind
from quorate.tasks.readers.old_reading import is_old_reading

LINEAR_INPUTS = 2
"""The number of inputs that follow a column's bins."""
_NO_LEVEL, _MISSING, _FIRST_LEVEL = range(3)
_LEAST_ROWS = 5  # of a text that has a level but no bin, since the stored encoding names it
_FARTHEST = 1e4  # standard deviations; float16 still holds this


def count_levels(bins: int) -> int:
    """Return the number of levels of a column. A level costs far less than a bin, so there are more."""
    return 16 * bins


@dataclass(frozen=True)
class Encoding:
    """A column's fitted encoding, which can be applied to any rows.

    Args:
        bins: number of inputs per cell.
        kind: what the column holds.
        edges: the ascending bin edges of a numeric column; None if the column holds texts, or nothing.
        entries: the one-hot index of each frequent text.
        others: the one-hot index shared by all other texts; None if the column had no others.
        levels: the level of each frequent text; None in a run of version 0.9 or earlier, which has only bins.
        mean: the mean of a numeric column.
        deviation: its standard deviation, or 1 if it is constant.
    """

    bins: int
    kind: Kind
    edges: Tensor | None = None
    entries: Mapping[str, int] = field(default_factory=dict)
    others: int | None = None
    levels: Mapping[str, int] | None = None
    mean: float = 0.0
    deviation: float = 1.0

    @property
    def kind_of_new_rows(self) -> Kind | None:
        """The kind as which new rows are read; None: inferred from their cells, as version 0.3 did for categories."""
        return None if self.kind == "category" and is_old_reading() else "text" if self.kind == "key" else self.kind

    def __call__(self, column: Column) -> tuple[Tensor, Tensor, bool]:
        """Encode a column as (bin indices, bin values, filled) for `BinnedColumns.from_columns`."""
        if self.edges is None:
            return self._look_up(column, self.entries, self.others, -1), torch.ones(()), False
        numbers = _series_to_tensor(column.values.cast(pl.Float64).fill_null(float("nan")))
        place = torch.bucketize(numbers, self.edges, right=True) - 1
        if len(self.edges) == 1:
            return place.clamp_(0), torch.zeros(()), True
        within = place.clamp(0, len(self.edges) - 2)
        share = (numbers - self.edges[within]) / self.edges.diff()[within]
        share[place == len(self.edges) - 1] = 0
        missing = numbers.isnan()
        return place.clamp_(0).masked_fill_(missing, -1), share.clamp_(0, 1).masked_fill_(missing, 0), True

    def encode_linear(self, column: Column) -> Tensor:
        """Return the standardised number and the level of each cell, (n, 2)."""
        if self.edges is None:
            level = self._look_up(column, self.levels or {}, _NO_LEVEL, _MISSING)
            value = torch.zeros(len(level))
        else:
            numbers = _series_to_tensor(column.values.cast(pl.Float64).fill_null(float("nan")))
            level = torch.where(numbers.isnan(), _MISSING, _NO_LEVEL)
            value = ((numbers - self.mean) / self.deviation).nan_to_num().clamp(-_FARTHEST, _FARTHEST).float()
        return torch.stack([value, level / count_levels(self.bins)], dim=1)

    def _look_up(self, column: Column, indices: Mapping[str, int], unknown: int | None, missing: int) -> Tensor:
        """Return the index (n,) of each cell's text; with `unknown` None, an unknown text counts as missing."""
        if self.kind == "category":
            places = lookup_indices(as_text(column.with_categories(indices)), indices, unknown)
        else:  # of codes, each character counts
            texts = as_text(column)
            places = texts.replace_strict(indices, default=unknown, return_dtype=pl.Int64).set(texts.is_null(), None)
        return _series_to_tensor(places.fill_null(missing))


def fit_encoding(column: Column, bins: int) -> Encoding:
    """Fit a column's encoding, such as its bin edges or frequent texts, on all rows of the party's own table."""
    present = column.values.drop_nulls()
    if column.kind in ("number", "date"):
        numbers = _series_to_tensor(present)
        ordered = numbers.unique()
        places = torch.linspace(0, len(ordered) - 1, bins + 1).round().long()
        largest = float(ordered.abs().max()) or 1.0  # squares of the numbers themselves could overflow
        deviation, mean = (largest * float(each) for each in torch.std_mean(numbers.double() / largest, correction=0))
        return Encoding(bins, column.kind, ordered[places].unique(), levels={}, mean=mean, deviation=deviation or 1.0)
    counts = present.rename("text").value_counts(name="count").sort("count", "text", descending=[True, False])
    few = len(counts) <= bins
    frequent = counts["text"].head(bins if few else bins - 1)
    entries = {text: place for place, text in enumerate(frequent)}
    with_level = max(len(entries), int((counts["count"] >= _LEAST_ROWS).sum()))
    texts = counts["text"].head(min(with_level, count_levels(bins) - _FIRST_LEVEL))
    levels = {text: level for level, text in enumerate(texts, _FIRST_LEVEL)}
    return Encoding(bins, column.kind, None, entries, None if few else bins - 1, levels)


def _series_to_tensor(values: pl.Series) -> Tensor:
    return torch.from_numpy(values.to_numpy().copy())
