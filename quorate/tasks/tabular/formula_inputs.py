"""What a formula needs of a table: values for which it is defined, and inputs from which they can be restored."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from quorate.core.errors import DataError
from quorate.tasks.columns import ByName
from quorate.tasks.columns.derived_choice import drop_derived
from quorate.tasks.columns.encoding import HOLDS, Feature, _ExactFeature, sort_classes
from quorate.tasks.columns.kinds import Column
from quorate.tasks.columns.trained import _MARGIN, find_usual_range
from quorate.tasks.data_gate.column_settings import setting_hint, toml_key
from quorate.tasks.formula.terms import Atom, Formula


def require_defined(formula: Formula, columns: ByName[Column]) -> None:
    """Raise `DataError` unless all functions of a formula can be computed. Skipping rows would be a hidden filter."""
    for atom in (formula.outcome, *formula.atoms):
        if atom.column or any(columns[name].is_empty for name in atom.expression.columns):
            continue
        numbers = {}
        for name in atom.expression.columns:
            if columns[name].kind not in ("number", "date"):
                raise DataError(
                    f"`{atom.label}` in `formula` needs numbers, but `{name}` holds {HOLDS[columns[name].kind]}",
                    "write the column alone, or " + setting_hint('kind = "number"', name, "site.toml"),
                )
            numbers[name] = torch.tensor(columns[name].values.to_numpy())
        condition = f"rows = {{{toml_key(atom.expression.columns[-1])} = {{above = 0}}}}"
        hint = f"change the term, as to log(x + 1); or leave them out with {condition}"
        if atom.spline is not None and atom.spline.is_cut:
            hint = "begin the breaks with -Inf and end them with Inf; or leave out the other values with `rows`"
        require_finite([atom], numbers, hint)


def require_finite(atoms: Iterable[Atom], columns: Mapping[str, Tensor], hint: str) -> None:
    """Raise `DataError` if an atom has no value in a row that has all of its columns."""
    for atom in atoms:
        if atom.column:
            continue
        rows = int(atom.find_undefined(columns).sum())
        if rows:
            raise DataError(f"`{atom.label}` in `formula` is undefined or infinite in {rows:,} rows", hint)


def choose_inputs(features: Sequence[Feature], formula: Formula | None) -> Sequence[Feature]:
    """Return the encodings of a model's inputs and target.

    With a formula, numbers stay in float64 and are only divided by a power of two, so that no digit is lost.
    """
    if formula is None:
        return features
    known = ByName({each.name: each for each in features[:-1]})
    inputs = []
    for feature in (known[name] for name in formula.columns if known.has(name)):
        if feature.kind != "category":
            scale = 2.0 ** math.frexp(max(abs(feature.center), feature.scale))[1]
            feature = feature.model_copy(update={"center": 0.0, "scale": scale, "missing": True, "limited": False})
            feature = _ExactFeature(**drop_derived(feature).model_dump())
        inputs.append(feature)
    return *inputs, features[-1]


def convert_ranges(features: Sequence[Feature], ranges: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ranges with which the inputs of a formula point out the same values as the features."""
    return {each.name: [bound / _MARGIN for bound in find_usual_range(each, ranges)] for each in features[:-1]}


def sort_codes(features: Sequence[Feature]) -> list[Feature]:
    """Return predictors whose numeric codes ascend, so that the lowest is the reference, and neighbours are merged."""
    return [each.model_copy(update={"categories": sort_classes(each.categories)}) for each in features]
