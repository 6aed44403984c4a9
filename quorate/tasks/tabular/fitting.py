"""Decides how the columns of a table become inputs and targets."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import polars as pl

from quorate.core.errors import DataError
from quorate.tasks.columns import ByName
from quorate.tasks.columns.encoding import (
    FEW,
    HOLDS,
    Feature,
    as_text,
    build_classes,
    fit_input_feature,
    fit_target_feature,
)
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.notes import CountNote
from quorate.tasks.data_gate.column_settings import setting_hint
from quorate.tasks.records import Integers
from quorate.tasks.tabular.events import name_censoring
from quorate.tasks.tabular.selection import Roles, Selection


def fit_target(columns: ByName[Column], roles: Roles) -> Feature:
    """Return the target's `Feature`: the classes that the recipe lists, or else classes or scale fitted on all rows."""
    given = {columns.resolve_name(name): each for name, each in roles.categories.items()}
    column = roles._get_target(columns)
    if column.name in given:
        return build_classes(column.name, sorted(given[column.name]))
    if roles.time and column.values.drop_nulls().n_unique() == 1:
        only = as_text(column).drop_nulls()[0]
        censored = name_censoring(only, roles.event)
        if censored is not None:
            return build_classes(column.name, [censored, only])
    return fit_target_feature(column)


def fit_features(
    columns: ByName[Column], roles: Roles, target: Feature, rows: Integers | None, is_linear: bool
) -> tuple[Feature, ...]:
    """Fit the encoding of each predictor on the given rows, and return these `Feature`s followed by the target's.

    Args:
        rows: The positions (n,) of the rows from which scales, medians and categories come; None for all.
        is_linear: Whether the model is linear, so that numbers are not clipped. Their scale is then the root mean
            square of their distance from the median, so that a heavy tail does not make gradient descent diverge.

    Raises:
        DataError: If no column can be an input.
    """
    given = {columns.resolve_name(name): tuple(sorted(each)) for name, each in roles.categories.items()}
    positions, found = None if rows is None else pl.Series(rows).cast(pl.get_index_type()), list[Feature]()
    for column in roles.list_predictors(columns):
        column = column.with_categories(given[column.name]) if column.name in given else column
        if column.name in given and column.kind == "number":
            column = replace(column, kind="category", values=as_text(column))
        if positions is not None and column.kind in ("number", "date", "category"):
            column = replace(column, values=column.values.gather(positions))
        if (feature := fit_input_feature(column)) is None:
            continue
        if column.name in given:
            feature = feature.model_copy(update={"categories": given[column.name]})
        if is_linear and feature.kind != "category":
            spread = float(np.sqrt(np.mean((column.values.drop_nulls().to_numpy() - feature.center) ** 2)))
            feature = feature.model_copy(update={"scale": spread or feature.scale})
        found.append(feature)
    if not found:
        which = "in `predictors`" if roles.predictors else f"besides `{roles.target}`"
        raise DataError(f"no column {which} holds numbers or categories that vary between rows", "name another file")
    if rows is not None and target.kind == "number":
        values = columns[target.name].values.to_numpy()[rows]
        target = target.model_copy(update={"center": float(values.mean()), "scale": float(values.std()) or 1.0})
    return *found, target


def describe_target(column: Column, target: Feature) -> list[str]:
    """Return a note if a numeric target with few values was read as classes but may be a count, or vice versa."""
    if column.kind != "number":
        return []
    if len(target.categories) > 2:
        setting = setting_hint('kind = "number"', column.name, "site.toml")
        return [f"`{column.name}`: read as {len(target.categories)} classes; if it is a count or a score, {setting}"]
    if not target.categories and not column.exact and column.values.head(10_000).n_unique() <= FEW:
        setting = setting_hint('kind = "category"', column.name, "site.toml")
        return [f"`{column.name}`: read as numbers; if they are the codes of classes, {setting}"]
    return []


def holds_counts(rows: Selection, target: str) -> bool:
    """Return whether a target has whole numbers that pile up at their floor of 0, as numbers of visits do.

    Their skewness then exceeds three standard errors of that of normal data. A site with rules judges its whole table.
    """
    column = (rows.unfiltered or rows.columns)[target]
    values = column.values.drop_nulls()
    if column.kind != "number" or values.min() != 0 or not (values == values.floor()).all():
        return False
    return (values.skew() or 0.0) > 3 * math.sqrt(6 / len(values))


def summarize(rows: Selection, roles: Roles, features: Sequence[Feature], without_target: int) -> list[str]:
    """Return notes on listed predictors that are not used, and a line on the rows and columns that are."""
    kinds = Counter(each.kind for each in features[:-1])
    counts = ", ".join(f"{count} {kind if count == 1 else HOLDS[kind]}" for kind, count in kinds.items())
    columns = rows.columns
    used = {columns.resolve_name(name) for name in (*(each.name for each in features), roles.time, roles.entry) if name}
    used |= {columns.resolve_name(roles.group)} if columns.has(roles.group) else set()
    out = [f"`{name}`" for name in columns if name not in used]
    more = f"; left out: {', '.join(out[:8])}{' ...' * (len(out) > 8)}" if out else ""
    described = f"`{features[-1].name}` from {counts}{more}"
    unlabelled = f"; left out {without_target:,} rows without `{features[-1].name}`" if without_target else ""
    summary = CountNote(f"{len(rows):,} rows, {described}{unlabelled}")
    summary.without_counts = described
    unused = [name for name in roles.predictors if columns.resolve_name(name) not in used]
    return [
        *(f"`{name}` of `predictors` is left out: it has a single value, or is not in `features`" for name in unused),
        summary,
    ]
