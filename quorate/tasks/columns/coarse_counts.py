"""The agreement on columns with sites that have rules: they count stand-ins, and the server allows for that."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import polars as pl

from quorate.tasks.columns import ByName
from quorate.tasks.columns.encoding import Feature, as_text
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.omissions import _name_section, list_omissions
from quorate.tasks.columns.shared import COARSE, LEAST, SharedColumn, quantiles, split_counts_by_column
from quorate.tasks.data_gate.stand_ins import MISSING, RARE, StandIns, find_stand_ins

NOTE = (
    "sites with rules count groups of at least `min_cell` people: centers, scales and class weights are approximate,"
    " and categories that no site can name count as one, unless [{section}.categories] lists them"
)
_RARE_NAME = "(rare categories)"


def coarsen_columns(columns: ByName[Column], agreed: Sequence[SharedColumn]) -> ByName[Column]:
    """Return stand-ins for the columns at a site with rules, whose rows don't correspond; elsewhere, the columns."""
    first = next(iter(columns.values()))
    stand_ins = find_stand_ins(first.origins, len(first.values))
    if stand_ins is None:
        return columns
    categories = ByName({each.name: each.categories for each in agreed if each.kind == "category"})
    found = ByName[Column]()
    for name, column in columns.items():
        if categories.has(name):
            values = _coarsen_texts(stand_ins, column.with_categories(categories[name]))
        elif column.kind in ("number", "date"):
            values = pl.Series(stand_ins.coarsen_numbers(name, column.values.to_numpy()), nan_to_null=True)
        else:
            values = _coarsen_texts(stand_ins, column)
        found[name] = replace(column, values=values, origins=None, markers=None)
    return found


def _coarsen_texts(stand_ins: StandIns, column: Column) -> pl.Series:
    """Return a stand-in for a column's categories."""
    text = as_text(column)
    codes = text.rank("dense").cast(pl.Int64).fill_null(MISSING).to_numpy()
    names = {MISSING: None, RARE: _RARE_NAME, **dict(enumerate(text.drop_nulls().unique().sort(), 1))}
    return pl.Series([names[code] for code in stand_ins.coarsen_codes(column.name, codes).tolist()], dtype=pl.String)


def mark_as_coarse(shared: Sequence[SharedColumn]) -> list[SharedColumn]:
    """Return a site's description of its columns with the mark that its counts are coarse."""
    return [*shared[:-1], shared[-1].model_copy(update={"edges": COARSE})]


def has_coarse_counts(sites: Iterable[Sequence[SharedColumn]]) -> bool:
    """Return whether any site has marked the description of its columns."""
    return any(column.edges == COARSE for site in sites for column in site)


def _restore_constant_columns(
    features: Sequence[Mapping[str, Any]], agreed: Sequence[SharedColumn], total: np.ndarray, task: Mapping[str, Any]
) -> list[Mapping[str, Any]]:
    """Return the features with the columns that look constant, since each site may have hidden a few other values.

    A column by which the recipe's [task] selects rows stays out, unless `predictors` lists it.
    """
    known = {each["name"]: each for each in features}
    filtered = ByName(task.get("rows") or {})
    for column, counts in split_counts_by_column(agreed, total.round())[:-1]:
        if column.name in known or (filtered.has(column.name) and not task.get("predictors")):
            continue
        if column.categories:
            feature = Feature(name=column.name, kind="category", categories=column.categories)
        elif column.edges and counts[:-1].any():
            (center,) = quantiles(column, counts, [0.5])
            scale = max(1.0, abs(center))
            feature = Feature(name=column.name, kind=column.kind, center=center, scale=scale, unit=column.unit)
        else:
            continue
        known[column.name] = feature.model_dump(mode="json", exclude_defaults=True)
    return [known[each.name] for each in agreed if each.name in known]


def derive_coarse_settings(
    found: Mapping[str, Any], agreed: Sequence[SharedColumn], total: np.ndarray, task: Mapping[str, Any]
) -> tuple[dict[str, Any], list[str]]:
    """Return the settings that the server has derived, corrected for coarse counts, and notes on what is left out."""
    features = _restore_constant_columns(found["features"], agreed, total, task)
    listed = ByName(task.get("categories") or {})
    skipped = [each["name"] for each in features if each not in found["features"] or listed.has(each["name"])]
    return {**found, "features": features}, list(list_omissions(agreed, total, 0.0, skipped, _name_section(task)))


def fill_hidden_classes(target: SharedColumn, total: np.ndarray) -> np.ndarray:
    """Return the counts with a few rows for each class that all sites hide, whose weight would else be far too high."""
    filled = total.copy()
    if target.categories:
        filled[-target.size : -2] = filled[-target.size : -2].clip(min=LEAST)
    return filled
