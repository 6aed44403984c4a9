"""Builds a shared column schema from several owners' tables, so that all owners encode rows identically.

An owner discloses only column names, known units, and the categories that several of its rows have. Everything else is
row counts per category or histogram bin. These counts are summed over all owners before anybody reads them.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from typing import Annotated, Literal

import numpy as np
import polars as pl
from pydantic import BaseModel, ConfigDict, Field

from quorate.core.errors import DataError
from quorate.tasks.columns import ByName, histograms, normalize_name
from quorate.tasks.columns.amounts import CURRENCY
from quorate.tasks.columns.common_units import convert_column, suggest_conversion
from quorate.tasks.columns.conversions import choose_unit, is_convertible, is_same_unit, parse_unit
from quorate.tasks.columns.encoding import (
    FEW,
    HOLDS,
    MOST_CATEGORIES,
    Feature,
    as_text,
    fit_target_feature,
    holds_quantities,
    lookup_indices,
    normalize_spellings,
    require_clear_markers,
    sort_classes,
)
from quorate.tasks.columns.encoding import LEAST as LEAST
from quorate.tasks.columns.kinds import _SERIAL_DATES, Column
from quorate.tasks.columns.order import decode_order, encode_order, restrict_order, unite_orders
from quorate.tasks.columns.spellings import normalize_cell

_FINE, _FEW = 200, 16  # ranges of equal width, between the outer percentiles; the second with noise
RECOUNTS = 3
"""The maximum number of further counting passes after the second one; see `sharpen`."""
_NO_VALUES = (0.0,)  # the `edges` of categories by which an owner says that its column is empty, and so of every kind
COARSE = (1.0,)
"""The `edges` of its target by which a site with rules says that it coarsens its counts."""
_CERTAIN = 4  # standard deviations of noise that a count exceeds if there are rows

Name = Annotated[str, Field(max_length=200)]


def _logarithmic_edges(each: int = 20) -> tuple[float, ...]:
    """Return log-spaced bin edges, `each` per decade from 1e-6 to 1e12, for both signs."""
    positive = np.logspace(-6, 12, 18 * each + 1)
    return tuple(float(f"{edge:.3g}") for edge in (*-positive[::-1], *positive))


def _wide_edges(kind: str) -> tuple[float, ...]:
    """Return coarse bin edges: five years per bin for dates, four bins per decade for numbers."""
    return tuple(range(-36_525, 36_525, 1826)) if kind == "date" else _logarithmic_edges(4)


class SharedColumn(BaseModel):
    """A column of the schema that all owners share.

    Args:
        categories: the categories whose rows are counted.
        edges: ascending edges of the histogram bins in which numbers are counted. For categories, their encoded order.
        unit: the unit of the numbers; "" if it is not stated, or not known.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    name: Name
    kind: Literal["number", "date", "category"]
    categories: Annotated[tuple[Name, ...], Field(max_length=10_000)] = ()
    edges: Annotated[tuple[float, ...], Field(max_length=2_000)] = ()
    unit: Name = ""

    @property
    def size(self) -> int:
        """The number of counts for this column: one per category or bin, and a last one for missing values."""
        return len(self.categories or self.edges) + 2

    @property
    def _order(self) -> tuple[str, ...]:
        """The order of the categories; () if there is none."""
        return decode_order(self.edges, self.categories)

    def _keep_categories(self, kept: Sequence[str]) -> SharedColumn:
        """Return a copy that names only some of the categories."""
        return self.model_copy(update={"categories": tuple(kept), "edges": encode_order(self._order, kept)})


def disclose_columns(
    columns: ByName[Column],
    target: str,
    known: Mapping[str, Sequence[str]] | None = None,
    least: Callable[[int], float] = lambda columns: LEAST,
    protect: Callable[[np.ndarray, int], np.ndarray] = lambda counts, columns: counts,
) -> list[SharedColumn]:
    """Return the column names, kinds and frequent categories that an owner discloses; the last column is the target.

    Args:
        known: publicly known categories, by column; nothing is disclosed about these columns' values.
        least: function from the number of columns with private categories to the rows a category needs to be disclosed.
        protect: function that adds noise to row counts; it also receives that number of columns.

    Raises:
        DataError: if there is no such column, or it can't be predicted.
    """
    found, given = list[SharedColumn](), ByName(known or {})
    columns = ByName(
        {name: each.with_categories(given[name]) if given.has(name) else each for name, each in columns.items()}
    )
    kinds = {name: each.kind for name, each in columns.items() if name != columns.resolve_name(target)}
    kinds[target] = _find_target_kind(columns[target], given.has(target))
    unknown = sum(kind == "category" and not given.has(name) for name, kind in kinds.items())
    for name, kind in kinds.items():
        has_codes = kind == "number" and name != target
        if (kind == "category" or has_codes) and given.has(name):
            found.append(SharedColumn(name=name, kind="category", categories=tuple(sorted(given[name]))))
        elif kind == "category":
            counts = as_text(columns[name]).drop_nulls().rename("name").value_counts()
            rows = pl.Series(protect(counts["count"].to_numpy(), unknown))
            names = counts["name"].filter(rows >= least(unknown)).sort().to_list()
            places = () if name == target else encode_order(columns[name]._order, names)
            found.append(SharedColumn(name=name, kind="category", categories=tuple(names), edges=places))
        elif kind in ("number", "date"):
            found.append(SharedColumn(name=name, kind=kind, unit=_disclose_unit(columns[name])))
        elif columns[name].is_empty:
            found.append(SharedColumn(name=name, kind="category", edges=_NO_VALUES))
    return found


def _disclose_unit(column: Column) -> str:
    """Return a column's unit if it is a known one. Any other text after a number could say something about a person."""
    unit = column._value_unit
    is_known = bool(unit) and (parse_unit(unit) is not None or pl.Series([unit]).str.contains(f"^(?:{CURRENCY}|%)$")[0])
    return unit if is_known else ""


def _agree_on_unit(name: str, owners: Sequence[Sequence[SharedColumn]]) -> str:
    """Return the unit that most owners have for a column.

    Raises:
        DataError: if an owner can't convert its numbers, or has rules, so that only its operator may convert them.
    """
    units = [ByName({each.name: each.unit for each in owner})[name] for owner in owners]
    unit = choose_unit(units)
    for own, owner in zip(units, owners, strict=True):
        if own and not is_same_unit(own, unit) and (owner[-1].edges == COARSE or not is_convertible(own, unit)):
            remedy = suggest_conversion(name, own, unit, f"the site.toml of each site with `{own}`")
            # Sites are told the problem, but not the hint.
            raise DataError(f"`{name}` has the unit `{own}` at one site, and `{unit}` at another: {remedy}")
    return unit


def _find_target_kind(column: Column, is_listed: bool) -> Literal["number", "date", "category"]:
    """Return the kind of an owner's target column; a single class is accepted, since other owners may have more."""
    if column.kind not in ("number", "category") or holds_quantities(column):
        return fit_target_feature(column).kind
    if not is_listed:
        require_clear_markers(column)
    return "category"


def _has_quantities(targets: Sequence[SharedColumn], is_declared: bool) -> bool:
    """Return whether the owners' targets are numeric overall, although some owners see only a few integer classes."""
    names = {name for each in targets for name in each.categories}
    if not all(re.fullmatch(r"-?\d+", name) for name in names):
        return False
    return len(names) > (2 if is_declared else FEW) or any(each.kind == "number" for each in targets)


def merge_schemas(
    owners: Sequence[Sequence[SharedColumn]],
    noisy: bool = False,
    has_classes: bool = False,
    predictors: Sequence[str] = (),
    event: str | None = None,
    _is_quantity: bool = False,
    _name_second_class: Callable[[str], str | None] = lambda only: None,
    _section: str = "task",
) -> tuple[list[SharedColumn], list[str]]:
    """Return the columns that all owners have with the same kind, and a note on each column that is left out.

    Args:
        owners: the columns that each owner has disclosed; the last one is the target.
        noisy: whether the counts will be noisy, so that a few wide bins work better.
        has_classes: whether the recipe lists the target's classes, so that it is never treated as numeric.
        predictors: the columns that the recipe names, none of which may be left out.
        event: the class that the recipe names as the event; it may be too rare for any owner to name it.
        _is_quantity: whether the recipe takes a target with more than two whole numbers as numeric.
        _name_second_class: returns a class that no row has, given the target's only one; or None.
        _section: the section of the recipe that has `categories`, for hints.

    Raises:
        DataError: if the target or one of `predictors` differs between owners, or the target has fewer than two
            classes.
    """
    found, notes = list[SharedColumn](), list[str]()
    names = dict[str, str]()
    for name in chain((each.name for each in chain.from_iterable(owners)), predictors):
        names.setdefault(normalize_name(name), name)
    for name in names.values():
        own = [each for owner in owners for each in owner if normalize_name(each.name) == normalize_name(name)]
        kinds = {each.kind for each in own if each.edges != _NO_VALUES}
        if (
            normalize_name(name) == normalize_name(owners[0][-1].name)
            and not has_classes
            and _has_quantities(own, _is_quantity)
        ):
            kinds = {"number"}
        is_required = normalize_name(name) in map(normalize_name, predictors)
        if not kinds and (len(own) == len(owners) or not is_required):
            notes += [f"left out column `{name}`: it is empty at all sites"] * is_required
            continue
        if len(own) == len(owners) and len(kinds) == 1:
            (kind,) = kinds
            categories = _unite_categories([each.categories for each in own]) if kind == "category" else ()
            edges = () if kind == "category" else _wide_edges(kind) if noisy else _logarithmic_edges()
            if categories:
                edges = encode_order(unite_orders([each._order for each in own]), categories)
            unit = _agree_on_unit(name, owners) if kind == "number" else ""
            found.append(SharedColumn(name=name, kind=kind, categories=categories, edges=edges, unit=unit))
            continue
        held = " or ".join(sorted(HOLDS[kind] for kind in kinds))
        where = f"{len(own)} of {len(owners)} sites have it" if len(own) < len(owners) else f"it holds {held}"
        if kinds == {"date", "number"}:
            where += f" ({_SERIAL_DATES})"
        if normalize_name(name) == normalize_name(owners[0][-1].name):
            raise DataError(f"column `{name}` can't be predicted: {where}", "agree on its name, and on what it holds")
        if is_required:
            raise DataError(
                f"`predictors` lists `{name}`, but {where}",
                "remove it, or let the sites write its `from`, `kind` or `values` in site.toml",
            )
        notes.append(f"left out column `{name}`: {where}")
    target = next(each for each in found if normalize_name(each.name) == normalize_name(owners[0][-1].name))
    found = [each for each in found if each is not target]
    if event is not None and len(target.categories) == 1:
        target = target.model_copy(
            update={"categories": _unite_categories([target.categories, target.categories, [event]])}
        )
    second = _name_second_class(target.categories[0]) if len(target.categories) == 1 else None
    if second is not None:
        target = target.model_copy(update={"categories": (second, *target.categories)})
    if target.kind == "category" and len(target.categories) < 2:
        raise DataError(
            f"column `{target.name}` can't be predicted: fewer than two of its classes have enough rows at any site to"
            " be disclosed",
            f'{target.name} = ["...", "..."] below [{_section}.categories]',
        )
    return [*found, target], notes


def _unite_categories(owners: Sequence[Sequence[str]]) -> tuple[str, ...]:
    """Return the sorted union of all owners' categories; of spellings such as `yes` and `Yes`, the most common is kept.

    Two spellings remain separate categories only if a single owner has both.
    """
    spellings = Counter(chain.from_iterable(owners))
    plain = dict(zip(spellings, normalize_spellings(pl.Series(list(spellings), dtype=pl.String)), strict=True))
    different = {each for own in owners for each, count in Counter(map(plain.__getitem__, own)).items() if count > 1}
    usual = dict[str, str]()
    for name in sorted(spellings, key=lambda each: (-spellings[each], each)):
        usual.setdefault(normalize_cell(name) if plain[name] in different else plain[name], name)
    return tuple(sorted(usual.values()))


def count_rows(columns: ByName[Column], agreed: Sequence[SharedColumn]) -> np.ndarray:
    """Count this owner's rows per category or bin, concatenated over all columns; see `SharedColumn.size`.

    Raises:
        DataError: if the others have numbers in a column, and this owner has texts.
    """
    found = list[np.ndarray]()
    for each in agreed:
        column = columns[each.name]
        if each.kind == "category":
            places = {name: place for place, name in enumerate(each.categories)}
            values = as_text(column.with_categories(each.categories))
            place = lookup_indices(values.drop_nulls(), places, len(places)).to_numpy()
        elif column.kind in ("number", "date") or column.is_empty:
            values = convert_column(column, each.unit, "at the other sites").values.cast(pl.Float64)
            place = np.searchsorted(each.edges, values.drop_nulls().to_numpy(), side="right")
        else:
            raise DataError(
                f"column `{each.name}` holds {HOLDS[column.kind]} here, but {HOLDS[each.kind]} at the other sites",
                "agree on what it holds",
            )
        found.append(np.append(np.bincount(place, minlength=each.size - 1), values.null_count()))
    return np.concatenate(found)


def refine_bins(agreed: Sequence[SharedColumn], total: np.ndarray, deviation: float = 0.0) -> list[SharedColumn]:
    """Return the columns with finer histogram bins between the 1st and 99th percentiles of all rows.

    Args:
        total: the counts of all owners.
        deviation: standard deviation of the noise in the counts. Numeric columns that the noise hides are left out.

    Raises:
        DataError: if the noise hides the target.
    """
    found = []
    for each, own in split_counts_by_column(agreed, total):
        if each.kind != "category":
            own = np.where(own > _CERTAIN * deviation, own, 0) if deviation else own.round()
            if own[:-1].sum() > 0:
                each = each.model_copy(update={"edges": _find_fine_edges(each, own, deviation > 0)})
            elif deviation and each is agreed[-1]:
                raise DataError(
                    f"column `{each.name}` can't be predicted: noise hides its range, as the sites have too few rows",
                    "a lower `count_noise_multiplier` in [privacy], which raises epsilon; or copy [[task.features]]"
                    " from the recipe.toml of a run on public or simulated rows",
                )
            elif deviation:
                continue
        found.append(each)
    return found


def _find_fine_edges(column: SharedColumn, own: np.ndarray, noisy: bool) -> tuple[float, ...]:
    """Return a column's bin edges for the second counting pass, given the counts `own` of the first."""
    low, high = quantiles(column, own, [0.01, 0.99], outer=True)
    if not noisy:
        return histograms.keep_tails(column.edges, own[:-1], np.linspace(low, high, _FINE + 1).tolist())
    first, _, third = histograms.find_quartile_ranges(own[:-1])
    inner = quantiles(column, own, [0.25, 0.75], outer=True)
    if first != third and high - low > _FEW / 2 * (inner[1] - inner[0]):  # a heavy tail, and there is no third count
        low, high = inner
    return tuple(np.linspace(low, high, _FEW + 1).tolist())


def sharpen(agreed: Sequence[SharedColumn], total: np.ndarray) -> list[SharedColumn] | None:
    """Return the columns with finer bins around imprecise quartiles; None if all quartiles are precise enough.

    That is needed if most rows have one value, if a tail is heavy, or if numbers differ little for their size.

    Args:
        total: the counts of all owners, without noise.
    """
    found = list[SharedColumn]()
    for each, own in split_counts_by_column(agreed, total.round()):
        if each.kind != "category" and own[:-1].sum() > 0:
            low, high = quantiles(each, own, [0.25, 0.75])
            each = each.model_copy(
                update={"edges": histograms.divide_quartile_ranges(each.edges, own[:-1], high - low)}
            )
        found.append(each)
    return None if found == list(agreed) else found


def features(agreed: Sequence[SharedColumn], total: np.ndarray, deviation: float = 0.0) -> list[Feature]:
    """Derive each column's `Feature` from the summed counts, the target last; see `quorate.tasks.columns.encoding`.

    Args:
        total: the counts of all owners.
        deviation: standard deviation of their noise.
    """
    found = list[Feature | None]()
    for each, own in split_counts_by_column(agreed, total if deviation else total.round()):
        build = _build_categories if each.kind == "category" else _build_numbers
        found.append(build(each, own, deviation, each is agreed[-1]))
    return [each for each in found if each is not None]


def _build_categories(column: SharedColumn, own: np.ndarray, deviation: float, is_target: bool) -> Feature | None:
    """Return a categorical column's `Feature`; None if all rows have the same category, or no category is known."""
    if is_target:
        return Feature(name=column.name, kind="category", categories=sort_classes(column.categories))
    by_size = np.argsort(-own[: len(column.categories)], kind="stable")
    names = sorted(column.categories[place] for place in by_size[:MOST_CATEGORIES])
    differs = len(names) > 1 or (len(names) == 1 and bool((own[1:] > _CERTAIN * deviation).any()))
    order = restrict_order(column._order, names)
    return Feature(name=column.name, kind="category", categories=tuple(names), order=order) if differs else None


def _build_numbers(column: SharedColumn, own: np.ndarray, deviation: float, is_target: bool) -> Feature | None:
    """Estimate a numeric column's `Feature` (center and scale) from its histogram; None if the column is constant."""
    if not own[:-1].sum() > 0:
        return None
    if is_target and not deviation:
        center, scale = histograms.estimate_moments(column.edges, own[:-1])
        return Feature(name=column.name, kind=column.kind, center=center, scale=scale or 1.0, unit=column.unit)
    certain, missing = np.where(own > _CERTAIN * deviation, own, 0), bool(own[-1] > _CERTAIN * deviation)
    if deviation:  # which could make the number of smaller rows fall
        below = np.maximum.accumulate(np.cumsum(own[:-1]).clip(min=0))
        own = np.append(np.diff(below, prepend=0.0), own[-1])
    low, center, high = quantiles(column, own, [0.25, 0.5, 0.75])
    first, _, third = histograms.find_quartile_ranges(own[:-1])
    scale = high - low
    if first == third:  # most rows have one value, and the width of its range says nothing about the others
        scale = histograms.estimate_extent(column.edges, certain[:-1]) / 2
        if deviation:
            scale = max(scale, (column.edges[-1] - column.edges[0]) / 2)
        elif not scale and not missing:
            return None
    return Feature(
        name=column.name,
        kind=column.kind,
        center=center,
        scale=scale or 1.0,
        missing=missing and not is_target,
        unit=column.unit,
    )


def find_hidden_scales(agreed: Sequence[SharedColumn], total: np.ndarray, deviation: float) -> list[str]:
    """Return the names of columns whose scale can't be estimated, because noise hides all but the most frequent value.

    Args:
        total: the second counts of all owners.
    """
    found = list[str]()
    for each, own in split_counts_by_column(agreed, total):
        if deviation and each.kind != "category":
            certain = own[:-1] > _CERTAIN * deviation
            found += [each.name] if certain[1:-1].sum() == 1 and (certain[0] or certain[-1]) else []
    return found


def split_counts_by_column(agreed: Sequence[SharedColumn], total: np.ndarray) -> list[tuple[SharedColumn, np.ndarray]]:
    """Split the concatenated counts, and return (column, counts) pairs."""
    ends = np.cumsum([each.size for each in agreed])
    return list(zip(agreed, np.split(total, ends[:-1]), strict=True))


def quantiles(column: SharedColumn, own: np.ndarray, shares: Sequence[float], outer: bool = False) -> list[float]:
    """Estimate quantiles of a column from its histogram counts `own`.

    Args:
        outer: whether to return the bin's outer edge instead of interpolating within the bin.
    """
    edges, below = np.asarray(column.edges), np.append(0, np.cumsum(own[:-1]))
    found = []
    for share in shares:
        wanted = share * below[-1]
        place = min(int(np.searchsorted(below, wanted, side="left")), len(own) - 1)  # the range that holds it
        low, high = edges[max(0, place - 2)], edges[min(place - 1, len(edges) - 1)]
        high = low if not outer and high == np.nextafter(low, np.inf) else high  # a range of one number
        within = (wanted - below[place - 1]) / max(1, below[place] - below[place - 1])
        found.append(float((low if share < 0.5 else high) if outer else low + within * (high - low)))
    return found
