"""Reports columns and categories that the sites' shared schema drops or merges, as errors or as notes."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from quorate.core.errors import DataError
from quorate.tasks.columns import ByName, normalize_name
from quorate.tasks.columns.encoding import MOST_CATEGORIES, Feature, as_text, lookup_indices
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.shared import LEAST, SharedColumn, features, split_counts_by_column
from quorate.tasks.data_gate.column_settings import setting_hint, toml_key
from quorate.tasks.readers.lines import excerpt

_SHOWN = 5  # categories in a message
_CERTAIN = 4  # standard deviations of noise that a count exceeds if there are rows


def require_named_columns(
    counted: Sequence[SharedColumn], kept: Sequence[SharedColumn], total: np.ndarray | None, task: Mapping[str, Any]
) -> None:
    """Raise if the sites' shared schema would lose a listed predictor, or some values of an integer target.

    Args:
        counted: The columns of the first count; the last one is the target.
        kept: The counted columns that noise does not hide.
        total: The first counts of all sites; None if they have noise.
        task: The recipe's [task].

    Raises:
        DataError: If something would be lost; the hint gives the setting to write.
    """
    section = _name_section(task)
    listed, names = set(map(normalize_name, task.get("predictors") or ())), {each.name for each in kept}
    for each in (column for column in counted if normalize_name(column.name) in listed):
        if each.name not in names:
            raise DataError(
                f"`predictors` lists `{each.name}`, but noise hides its range, as the sites have too few rows",
                "remove it, or lower `count_noise_multiplier` in [privacy], which raises epsilon",
            )
        if each.kind == "category" and not each.categories:
            raise DataError(
                f"`predictors` lists `{each.name}`, but no site has enough rows of any of its categories to name it",
                _list_categories_hint(each.name, section),
            )
    target = counted[-1]
    is_numbered = len(target.categories) > 2 and all(re.fullmatch(r"-?\d+", each) for each in target.categories)
    if (
        total is not None
        and is_numbered
        and total[-2] > 0.5
        and not ByName(task.get("categories") or {}).has(target.name)
    ):
        raise DataError(
            f"column `{target.name}` is read as classes, but no site has {LEAST} rows of some of its numbers",
            "if it is a count or a score, "
            + setting_hint('kind = "number"', target.name, "a site's site.toml")
            + f"; else {_list_categories_hint(target.name, section)}",
        )


def list_omissions(
    agreed: Sequence[SharedColumn],
    total: np.ndarray,
    deviation: float,
    skipped: Collection[str] = (),
    section: str = "task",
) -> Iterator[str]:
    """Yield the server's notes on columns that are dropped from the inputs, and on rare categories that are merged.

    Args:
        total: The last counts of all sites.
        deviation: The standard deviation of their noise.
        skipped: The columns that need no note.
        section: The section of the recipe that has `categories`, for hints.
    """
    used = {each.name for each in features(agreed, total, deviation)}
    for each, own in split_counts_by_column(agreed, total):
        if each.name in skipped:
            continue
        has_unnamed = each.kind == "category" and own[-2] > max(0.5, _CERTAIN * deviation)
        if each.name not in used:
            why = "no site has enough rows to name a category" if has_unnamed else "it has a single value, or none"
            yield f"left out column `{each.name}`: {why}"
        elif has_unnamed and each is agreed[-1]:
            yield (
                f"`{each.name}` has classes that are too rare for any site to disclose, and sites that have them can't"
                f" take part; {_list_categories_hint(each.name, section)}"
            )
        elif each is not agreed[-1] and len(each.categories) > MOST_CATEGORIES:
            yield f"`{each.name}`: all but the {MOST_CATEGORIES} most frequent categories count as one"
        elif has_unnamed:
            yield (
                f"`{each.name}`: categories that are too rare for any site to disclose count as one; to tell them"
                f" apart, {_list_categories_hint(each.name, section)}"
            )


def list_merged_categories(columns: ByName[Column], inputs: Sequence[Feature], section: str = "task") -> Iterator[str]:
    """Yield a site's notes on its rare categories that share one input.

    The notes name these categories, so they stay at the site.
    """
    for each in inputs:
        if 0 < len(each.categories) < MOST_CATEGORIES:
            values = as_text(columns[each.name].with_categories(each.categories)).drop_nulls()
            others = values.filter(lookup_indices(values, dict.fromkeys(each.categories, 0), -1) < 0)
            if names := others.unique().sort().to_list():
                shown = ", ".join(map(excerpt, names[:_SHOWN])) + ", ..." * (len(names) > _SHOWN)
                yield (
                    f"`{each.name}`: {shown} ({len(others):,} of {len(values):,} rows) and other rare categories"
                    f" count as one; to tell them apart, {_list_categories_hint(each.name, section)}. A regression, or"
                    " a site with rules, still counts fewer than `min_cell` people with another category"
                )


def _name_section(task: Mapping[str, Any]) -> str:
    """Return the section of the recipe in which the user lists the categories of this [task]."""
    return "plan" if task.get("plan") else "task"


def _list_categories_hint(name: str, section: str) -> str:
    """Return a hint that tells the user to list a column's categories in the recipe."""
    return f'list all as {toml_key(name)} = ["...", "..."] below [{section}.categories]'
