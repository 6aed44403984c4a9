"""Encodes columns as model inputs and targets: scaled numbers, one-hot categories, and missing-value indicators.

A number becomes (x - median) / interquartile range, limited smoothly to (-3, 3) against outliers. Source: Holzmueller,
Grinsztajn and Steinwart, "Better by default: strong pre-tuned MLPs and boosted trees on tabular data", NeurIPS 2024,
section 3. For a linear model, numbers are not limited. Other models also get the inputs of `derived`.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Literal, Self, cast

import numpy as np
import polars as pl
import torch
from pydantic import BaseModel, ConfigDict, Field, model_validator
from torch import Tensor

from quorate.core import limits
from quorate.core.doubts import Doubt, DoubtNote
from quorate.core.errors import DataError, RecipeError
from quorate.tasks.columns import ByName
from quorate.tasks.columns.derived import compute_derived, count_derived, limit_smoothly, parse_holiday
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.order import restrict_order
from quorate.tasks.columns.spellings import find_similar, fold_spelling, normalize_cell, normalize_cells
from quorate.tasks.data_gate import get_gate
from quorate.tasks.data_gate.column_settings import setting_hint, suggest_values_setting, toml_key
from quorate.tasks.data_gate.uses import require_countable, require_no_key
from quorate.tasks.readers.lines import excerpt
from quorate.tasks.readers.old_reading import is_old_reading

MOST_CATEGORIES = 32
"""The number of most frequent categories that get their own one-hot input; all others share one more."""
MOST_CLASSES = 100
FEW = 20
"""The largest number of distinct integers for which a target column is treated as classes."""
LEAST = 5
"""The minimum number of an owner's rows with a category for the owner to disclose the category's name."""
OFTEN = 0.05
"""The fraction of the rows from which a category counts as common."""
_DOUBTFUL = 0.2  # fraction of a target's rows from which a marker such as `NA` may be a class
LIMIT = 3.0
"""The bound on the absolute value of a softly clipped input."""
_FAR = 1e6  # where the limit is reached
_MOST_RAMPS = 32
_MOST_HOLIDAYS = 24
_MOST_HARMONICS = 4
_BLOCK = 1 << 14  # rows whose inputs fit into a processor's cache
HOLDS = {
    "number": "numbers",
    "date": "dates",
    "category": "categories",
    "text": "texts",
    "key": "keys",
    "ignore": "nothing",
}


class Feature(BaseModel):
    """The encoding of one column, shared by everyone who trains the model.

    Args:
        kind: the column's type; a "date" is a number of days since 1970.
        center: the numeric value that is mapped to 0.
        scale: the distance from `center` that is mapped to 1.
        categories: the categories that have their own one-hot input or, for a target, the classes.
        missing: whether an extra input indicates missing numbers.
        limited: whether scaled numbers are limited smoothly to the range from -3 to 3.
        merged: further names that count as the first category.
        order: the categories in the order that the tables declare, with "" for each one that is not among them.
        reach: the limit, in scales, of a second input that keeps the range of a skewed number; None: there is none.
        spread: the number of scales that this input maps to 1.
        knots: ascending distances from `center`, in scales. Between each two, one more input rises linearly.
        season: the number of harmonics of the year, for each of which a date has a sine and a cosine.
        hours: the number of harmonics of the day.
        weekday: whether a date has a one-hot input for each day of the week.
        holidays: days with an input each, such as "12-25", or "11-22 Thu" for the first Thursday from 22 November on.
        unit: the unit of the numbers, to which those of other tables are converted; "" if the tables state none.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    name: str
    kind: Literal["number", "date", "category"]
    center: float = 0.0
    scale: float = 1.0
    categories: tuple[str, ...] = ()
    missing: bool = False
    limited: bool = True
    merged: tuple[str, ...] = ()
    order: tuple[str, ...] = ()
    reach: float | None = Field(default=None, ge=LIMIT, le=_FAR)
    spread: float = Field(default=1.0, ge=1, le=_FAR)
    knots: tuple[float, ...] = Field(default=(), max_length=_MOST_RAMPS + 1)
    season: int = Field(default=0, ge=0, le=_MOST_HARMONICS)
    hours: int = Field(default=0, ge=0, le=_MOST_HARMONICS)
    weekday: bool = False
    holidays: tuple[str, ...] = Field(default=(), max_length=_MOST_HOLIDAYS)
    unit: str = ""

    @model_validator(mode="after")
    def _check_derived(self) -> Self:
        """Refuse derived inputs that can't be computed."""
        if self.kind != "date" and (self.season or self.hours or self.weekday or self.holidays):
            raise ValueError("`season`, `hours`, `weekday` and `holidays` are for dates")
        for name in self.holidays:
            parse_holiday(name)
        if self.kind == "category" and count_derived(self):
            raise ValueError("`reach` and `knots` are for numbers and dates")
        if self.knots:
            is_bounded = all(abs(each) <= _FAR for each in self.knots)
            if len(self.knots) < 2 or not is_bounded or np.diff(np.array(self.knots, np.float32)).min() <= 0:
                raise ValueError(f"`knots` must be at least two ascending numbers, from {-_FAR:g} to {_FAR:g}")
        return self

    @property
    def width(self) -> int:
        """The number of model inputs that encode this column."""
        return len(self.categories) + 1 if self.kind == "category" else 1 + self.missing + count_derived(self)


class _ExactFeature(Feature):
    """A number that is neither rounded to float32 nor clipped, since a formula may compare it with a constant."""


def _choose_dtype(features: Iterable[Feature]) -> torch.dtype:
    return torch.float64 if any(isinstance(each, _ExactFeature) for each in features) else torch.float32


def fit_input_feature(column: Column) -> Feature | None:
    """Derive a column's input encoding from its values; None if it is constant, or of a kind that models can't use."""
    present = column.values.drop_nulls()
    if column.kind == "category":
        names = _distinct_by_frequency(present)
        chosen = tuple(sorted(names[:MOST_CATEGORIES]))
        differs = len(names) > 1 or 0 < len(present) < len(column.values)  # such as a tick, or none
        order = restrict_order(column._order, chosen)
        return Feature(name=column.name, kind="category", categories=chosen, order=order) if differs else None
    if column.kind not in ("number", "date") or not len(present):
        return None
    low, center, high = (cast(float, present.quantile(share, "linear")) for share in (0.25, 0.5, 0.75))
    missing, spread = len(present) < len(column.values), float(np.ptp(present.to_numpy()))
    scale = high - low or spread / 2 or 1.0
    if not spread and not missing:
        return None
    return Feature(name=column.name, kind=column.kind, center=center, scale=scale, missing=missing)


def fit_target_feature(column: Column) -> Feature:
    """Derive a column's target encoding from its values: classes, or numbers for regression.

    Raises:
        DataError: if it has a single value, or too many different texts.
    """
    present = column.values.drop_nulls()
    if holds_quantities(column):
        center, scale = float(np.mean(present.to_numpy())), float(np.std(present.to_numpy()))
        return Feature(name=column.name, kind="number", center=center, scale=scale)
    require_clear_markers(column)
    classes = _distinct_by_frequency(as_text(column).drop_nulls())
    if not 1 < len(classes) <= MOST_CLASSES or column.kind not in ("number", "category"):
        found = f"{len(classes)} different values" if len(classes) != 1 else "the same value in all rows"
        hint = "name another `target`"
        if len(classes) == 1 and column.kind == "category" and column.note and not column.exact:
            setting = setting_hint('kind = "category"', column.name, "site.toml")
            found, hint = f"{found} ({column.note})", f"if capitals count, {setting}; or {hint}"
        raise DataError(f"column `{column.name}` can't be predicted: it holds {found}", hint)
    return Feature(name=column.name, kind="category", categories=sort_classes(classes))


def holds_quantities(column: Column) -> bool:
    """Return whether a target column holds numbers for regression rather than classes.

    A column with few distinct integers holds classes. If its owner declared it numeric, this applies only to one or two
    distinct integers.
    """
    if column.is_quantity:
        return True
    present = column.values.drop_nulls()
    few = 2 if column.exact else FEW
    return column.kind == "number" and not (present.n_unique() <= few and bool((present == present.floor()).all()))


def sort_classes(names: Iterable[str]) -> tuple[str, ...]:
    """Return classes in the order of a model's outputs: numbers by size, and then texts."""
    return tuple(sorted(names, key=_class_sort_key))


def _count_markers(column: Column) -> list[tuple[str, int]]:
    """Return the markers that were read as missing values with their numbers of rows, the most frequent first."""
    if column.markers is None:
        return []
    counts = column.markers.filter(column.values.is_null()).drop_nulls().rename("name").value_counts().rows()
    return sorted(counts, key=lambda each: (-each[1], each[0]))


def require_clear_markers(target: Column) -> None:
    """Raise if a missing-value marker such as `NA` is so frequent in a target column that it may be a class.

    Raises:
        DataError: if a marker is ambiguous; the hint gives the settings for both meanings.
    """
    for marker, rows in [] if is_old_reading() else _count_markers(target):
        is_word = marker.replace("/", "").isalpha() or set(marker) == {"-"}
        if is_word and rows >= max(2, _DOUBTFUL * len(target.values)):
            listed = json.dumps([marker])
            raise DataError(
                f"{rows:,} of {len(target.values):,} rows have `{marker}` as `{target.name}`, which can be a class or a"
                " missing value",
                setting_hint(
                    f"not_missing = {listed} for a class, or missing = {listed} to leave out these rows,",
                    target.name,
                    "site.toml",
                ),
            )


def list_assumptions(columns: ByName[Column], features: Sequence[Feature]) -> list[str]:
    """Return notes on how the columns that a model uses were read; the last feature is the target."""
    used = [columns[each.name] for each in features]
    notes = [
        f"`{each.name}`: {each.note}"
        for each in used
        if each.note and (each.kind == "category" or "two digits" in each.note)
    ]
    names = {each.name for each in used}
    for each in columns.values():  # such as the genotypes `AA`, `Aa` and `aa`
        if each.name not in names and each.kind == "category" and each.note and each.values.n_unique() == 1:
            setting = setting_hint('kind = "category"', each.name, "site.toml")
            notes.append(f"`{each.name}`: {each.note}, which leaves a single value; if capitals count, {setting}")
    name, classes = features[-1].name, features[-1].categories
    if classes and (markers := [marker for marker, _ in _count_markers(used[-1].with_categories(classes))]):
        setting = setting_hint(f"not_missing = {json.dumps(markers[:1], ensure_ascii=False)}", name, "site.toml")
        notes.append(f"`{name}`: read `{markers[0]}` as a missing value; if it is a class, {setting}")
    if similar := find_similar(classes):
        setting = setting_hint(
            f"values = {{{toml_key(similar[1])} = {json.dumps(similar[0], ensure_ascii=False)}, ...}}",
            name,
            "site.toml",
        )
        notes.append(f"`{name}`: `{similar[0]}` and `{similar[1]}` are two classes; if they are one, {setting}")
    return notes


def list_surprises(columns: ByName[Column], features: Sequence[Feature]) -> list[str]:
    """Return notes on new rows: unknown categories, unexpected missing values, and guessed centuries."""
    notes = list[str]()
    for feature in features:
        column = _column_for_feature(columns, feature)
        of_all = f"of {len(column.values):,} rows"
        if feature.kind != "category":
            if not feature.missing and (empty := column.values.null_count()):
                notes.append(f"`{feature.name}`: the training median replaces missing values in {empty:,} {of_all}")
            if "two digits" in column.note:
                notes.append(f"`{feature.name}`: {column.note}")
        elif column.values.null_count() == len(column.values) > 1:
            notes.append(f"`{feature.name}` is missing in all rows")
        elif len(feature.categories) != MOST_CATEGORIES:  # else the model was trained on others, too
            others = as_text(column).filter(_category_indices(column, feature) == len(feature.categories))
            if names := _distinct_by_frequency(others.rename("name")):
                shown = ", ".join(map(excerpt, names[:3])) + ", ..." * (len(names) > 3)
                text = f"`{feature.name}`: unknown categories in {len(others):,} {of_all}: {shown}"
                is_common = (others == names[0]).sum() >= max(LEAST, OFTEN * len(column.values))
                if is_common or 1 < column.values.count() == others.count():  # too many for the training to have missed
                    text = DoubtNote.create(Doubt.CATEGORIES, text, _suggest_known_category(feature, names[0]))
                notes.append(text)
    return notes


def _suggest_known_category(feature: Feature, unknown: str) -> str:
    spelling = f'values = {{{toml_key(unknown)} = "..."}} for another spelling'
    gap = f"missing = [{json.dumps(unknown, ensure_ascii=False)}] to treat it as a missing value,"
    return setting_hint(f"{spelling}, or {gap}", feature.name, "a site.toml beside the rows")


def build_classes(name: str, classes: Sequence[str]) -> Feature:
    """Return the target `Feature` for the classes that a recipe lists.

    Raises:
        RecipeError: if there are not at least two, or one is listed twice.
    """
    if len(classes) < 2 or len(set(classes)) < len(classes):
        raise RecipeError(
            f"the classes of `{name}` must be at least two different names; got {list(classes)}",
            'list each class once, as in ["no", "yes"]',
        )
    return Feature(name=name, kind="category", categories=sort_classes(classes))


def inputs(columns: ByName[Column], features: Sequence[Feature], rows: Tensor | None = None) -> Tensor:
    """Encode the columns as model inputs (n, sum of the features' widths): float32, or float64 for a formula.

    Args:
        rows: (n,), indices of the rows to encode; None: all.

    Raises:
        DataError: if a column is missing, or of another kind.
    """
    places = np.arange(len(next(iter(columns.values())).values)) if rows is None else rows.numpy()
    values = list[np.ndarray]()
    for feature in features:
        column = _column_for_feature(columns, feature)
        values.append((_category_indices(column, feature) if feature.kind == "category" else column.values).to_numpy())
    widths = [each.width for each in features]
    what = f"{len(places):,} rows of {sum(widths):,} inputs"
    dtype = _choose_dtype(features)
    limits.require_memory(what, dtype.itemsize * len(places) * sum(widths), "leave out columns with many categories")
    x = torch.empty(len(places), sum(widths), dtype=dtype)
    # To write a column into x takes several times as long.
    columnwise = torch.empty(sum(widths), min(_BLOCK, len(places)), dtype=dtype)
    for block, some in zip(x.split(_BLOCK), np.split(places, range(_BLOCK, len(places), _BLOCK)), strict=True):
        found = columnwise[:, : len(some)]
        for part, feature, each in zip(found.split(widths), features, values, strict=True):
            _encode(torch.from_numpy(each[some]), feature, part)
        block.copy_(found.T)
    return x


def _encode(values: Tensor, feature: Feature, out: Tensor) -> None:
    """Encode one column into `out` (width, n); `values` are numbers (NaN if missing) or category indices."""
    if feature.kind == "category":
        out.copy_(values == torch.arange(len(out))[:, None])
        return
    numbers = out[0].copy_((values - feature.center) / feature.scale).nan_to_num_(0.0)
    if not isinstance(feature, _ExactFeature):
        numbers.clamp_(-_FAR, _FAR)
    if count_derived(feature):
        out[1 + feature.missing :] = compute_derived(feature, values, numbers, values.isnan())
    if feature.limited:
        out[0] = limit_smoothly(numbers, LIMIT)
    if feature.missing:
        out[1] = values.isnan()


def original_values(column: Column, feature: Feature) -> np.ndarray:
    """Return a column (n,) unscaled, as float64: numbers, or category indices; NaN where a value is missing."""
    column = _column_for_feature(ByName({feature.name: column}), feature)
    if feature.kind != "category":
        return column.values.to_numpy()
    places = _category_indices(column, feature).to_numpy()
    return np.where(places < 0, np.nan, places)


def format_value(value: str | float | bool) -> str:
    """Return a recipe's value as the name of a category."""
    if isinstance(value, bool):
        return str(value).lower()
    return str(int(value) if isinstance(value, float) and value.is_integer() else value)


def targets(columns: ByName[Column], feature: Feature) -> tuple[Tensor, Tensor]:
    """Encode the target column; return the targets (k,) and the indices (k,) of the rows that have one.

    Raises:
        DataError: if the column is missing, of another kind, or has a class that is not the model's.
        DataRefused: if a site's rules forbid this target.
    """
    column = _column_for_feature(columns, feature)
    gate = get_gate()
    if gate is not None:
        require_no_key(gate, column.name)
        if column.values.null_count():
            require_countable(gate, column.name)
    if feature.kind != "category":
        rows = _series_to_tensor(column.values.is_not_null()).nonzero()[:, 0]
        return _series_to_tensor(column.values.fill_null(0.0)).float()[rows], rows
    y = _series_to_tensor(_category_indices(column, feature))
    if bool((y == len(feature.categories)).any()):
        unknown = set(as_text(column).filter(pl.Series((y == len(feature.categories)).numpy())))
        raise DataError(
            f"column `{feature.name}` has `{min(unknown)}`, which is not one of the classes"
            f" {', '.join(f'`{each}`' for each in feature.categories[:10])}",
            setting_hint(suggest_values_setting(sorted(unknown), feature.categories), feature.name, "site.toml")
            + "; or list all classes in the recipe",
        )
    rows = (y >= 0).nonzero()[:, 0]
    return y[rows], rows


def encode_labels(labels: Column, feature: Feature | None = None) -> tuple[Feature, Tensor, Tensor]:
    """Encode a label column; return its `Feature`, the class indices (k,), and the indices (k,) of the labelled rows.

    Args:
        feature: the classes, if they are known; see `targets`.
    """
    feature = feature or fit_target_feature(replace(labels, exact=False) if labels.kind == "number" else labels)
    if feature.kind != "category":
        raise DataError(f"column `{labels.name}` holds numbers, not classes", "name another column")
    return feature, *targets(ByName({feature.name: labels}), feature)


def _column_for_feature(columns: ByName[Column], feature: Feature) -> Column:
    """Return the column that a feature describes; raise `DataError` if its kind does not match the feature's."""
    column = columns[feature.name]
    if feature.kind == "category":
        column = column.with_categories(feature.categories + feature.merged)
    if not column.values.null_count() < len(column.values):  # an empty column is of every kind
        dtype = pl.String if feature.kind == "category" else pl.Float64
        return replace(column, values=pl.Series([None] * len(column.values), dtype=dtype))
    if feature.kind != "category" and column.kind != feature.kind:
        raise DataError(
            f"column `{feature.name}` holds {HOLDS[column.kind]}, but the model takes {HOLDS[feature.kind]}",
            f'correct the cells, or write kind = "{feature.kind}" below [columns.{feature.name}] in site.toml',
        )
    return column


def _category_indices(column: Column, feature: Feature) -> pl.Series:
    """Return each row's category index: `len(categories)` for unknown categories, and -1 for a missing value."""
    places = {name: place for place, name in enumerate(feature.categories)}
    return lookup_indices(as_text(column), dict.fromkeys(feature.merged, 0) | places, len(places)).fill_null(-1)


def lookup_indices(texts: pl.Series, places: Mapping[str, int], others: int | None) -> pl.Series:
    """Map each text to its index in `places`, as (n,) Int64; null stays null.

    Alternative spellings of the known texts match, too; see `normalize_spellings`.

    Args:
        others: the index for unknown texts; None: they become null.
    """
    found = texts.replace_strict(places, default=None, return_dtype=pl.Int64)
    if found.null_count() == texts.null_count():
        return found
    known = dict(zip(normalize_spellings(pl.Series(list(places), dtype=pl.String)), places.values(), strict=True))
    unknown = texts.filter(found.is_null()).drop_nulls().unique()
    meant = normalize_spellings(unknown).replace_strict(known, default=others, return_dtype=pl.Int64)
    # If `a` and `A` are two categories, a full-width `A` is the second.
    with_case = {normalize_cell(name): place for name, place in places.items()}
    meant = normalize_cells(unknown).replace_strict(with_case, default=None, return_dtype=pl.Int64).fill_null(meant)
    every = {**places, **dict(zip(unknown, meant, strict=True))}
    return texts.replace_strict(every, default=None, return_dtype=pl.Int64)


def normalize_spellings(texts: pl.Series) -> pl.Series:
    """Normalize texts so that equivalent spellings, such as `Yes` and `yes` or `1.0` and `1`, become equal."""
    if not is_old_reading():
        plain = pl.Series([None if each is None else fold_spelling(each) for each in texts], dtype=pl.String)
        return plain.str.replace(r"^(-?\d+)(?:\.0+|(\.\d*?[1-9])0+)$", "$1$2")  # numbers lose their last zeros
    plain = texts.str.to_lowercase().str.strip_chars().str.replace_all(r"\s+", " ")
    return plain.str.replace(r"^(-?\d+)\.0$", "$1")


def as_text(column: Column) -> pl.Series:
    """Return categories as text; whole numbers without a decimal point, as a class of 1.0 is one of 1."""
    if column.values.dtype == pl.String:
        return column.values
    is_whole = bool((column.values.drop_nulls() == column.values.drop_nulls().floor()).all())
    return column.values.cast(pl.Int64 if is_whole else pl.Float64).cast(pl.String)


def _distinct_by_frequency(texts: pl.Series) -> list[str]:
    """Return the distinct texts, the most frequent first."""
    counts = texts.value_counts().sort("count", texts.name, descending=[True, False])
    return counts[texts.name].to_list()


def _class_sort_key(name: str) -> tuple[float, str]:
    """Return a key that sorts numeric names by value, followed by the other names."""
    try:
        return float(name), ""
    except ValueError:
        return float("inf"), name


def _series_to_tensor(values: pl.Series) -> Tensor:
    return torch.from_numpy(values.to_numpy().copy())
