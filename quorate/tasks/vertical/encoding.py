"""Encodes table columns as model inputs, with the same number of inputs for each column, whatever its kind.

So the shape of the model follows from the names of the columns. A number is encoded piecewise linearly: its range is
divided into bins, and entry t is the share of bin t that lies below the number. A text is one-hot: the most frequent
texts have an entry each, and all others share the last one. A missing value is all 0. Bins and frequent texts are those
of the party's own table.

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


@dataclass(frozen=True)
class Encoding:
    """A column's fitted encoding, which can be applied to any rows.

    Args:
        bins: number of inputs per cell.
        kind: what the column holds.
        edges: the ascending bin edges of a numeric column; None if the column holds texts, or nothing.
        entries: the one-hot index of each frequent text.
        others: the one-hot index shared by all other texts; None if the column had no others.
    """

    bins: int
    kind: Kind
    edges: Tensor | None = None
    entries: Mapping[str, int] = field(default_factory=dict)
    others: int | None = None

    @property
    def kind_of_new_rows(self) -> Kind | None:
        """The kind as which new rows are read; None: inferred from their cells, as version 0.3 did for categories."""
        return None if self.kind == "category" and is_old_reading() else "text" if self.kind == "key" else self.kind

    def __call__(self, column: Column) -> tuple[Tensor, Tensor, bool]:
        """Encode a column as (bin indices, bin values, filled) for `BinnedColumns.from_columns`."""
        if self.edges is None:
            texts = as_text(column.with_categories(self.entries) if self.kind == "category" else column)
            if self.kind == "category":
                places = lookup_indices(texts, self.entries, self.others)
            else:  # of codes, each character counts
                places = texts.replace_strict(self.entries, default=self.others, return_dtype=pl.Int64)
                places = places.set(texts.is_null(), None)
            return _series_to_tensor(places.fill_null(-1)), torch.ones(()), False
        numbers = _series_to_tensor(column.values.cast(pl.Float64).fill_null(float("nan")))
        place = torch.bucketize(numbers, self.edges, right=True) - 1
        if len(self.edges) == 1:
            return place.clamp_(0), torch.zeros(()), True
        within = place.clamp(0, len(self.edges) - 2)
        share = (numbers - self.edges[within]) / self.edges.diff()[within]
        share[place == len(self.edges) - 1] = 0
        missing = numbers.isnan()
        return place.clamp_(0).masked_fill_(missing, -1), share.clamp_(0, 1).masked_fill_(missing, 0), True


def fit_encoding(column: Column, bins: int) -> Encoding:
    """Fit a column's encoding, i.e. its bin edges or frequent texts, on all rows of the party's own table."""
    present = column.values.drop_nulls()
    if column.kind in ("number", "date"):
        ordered = _series_to_tensor(present).unique()
        places = torch.linspace(0, len(ordered) - 1, bins + 1).round().long()
        return Encoding(bins, column.kind, ordered[places].unique())
    counts = present.rename("text").value_counts(name="count").sort("count", "text", descending=[True, False])
    few = len(counts) <= bins
    frequent = counts["text"].head(bins if few else bins - 1)
    return Encoding(
        bins, column.kind, None, {text: place for place, text in enumerate(frequent)}, None if few else bins - 1
    )


def _series_to_tensor(values: pl.Series) -> Tensor:
    return torch.from_numpy(values.to_numpy().copy())
