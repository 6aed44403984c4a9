"""Decides whether a column with value labels holds categories, or numbers of which a few have a label."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import polars as pl

from quorate.core.errors import DataError
from quorate.tasks.columns import Cells
from quorate.tasks.columns.variables import join_first
from quorate.tasks.data_gate.column_settings import ColumnSettings, toml_key
from quorate.tasks.readers.lines import excerpt

_NO_VALUE = re.compile(
    r"(?i)[\W\d]*(?:unknown|missing(?: data| value)?|refused|declined|(?:don.?t|do not) know|dk|n/?a|no (?:answer|data)"
    r"|not (?:known|applicable|available|asked|answered|assessed|done|measured|recorded|reported|stated)|inapplicable"
    r"|unbekannt|fehlend|keine angabe|nicht erhoben|inconnue?|manquante?|desconocid[oa]|sconosciut[oa]|onbekend)\W*"
)
_SENTINEL = re.compile(r"-\d+|9|9+[678]|([6789])\1+(?:\.\1+)?")
_NUMBER = re.compile(r"-?\d+(?:\.\d+)?(?:e[+-]?\d+)?")

CellError = Callable[[int, str, str, str], DataError]
"""Builds an error from a row's index, its cell, what is wrong with it, and the setting that helps."""


class Labelled(NamedTuple):
    """The cells of a labelled column, whether they are now the labels, and notes on what was assumed."""

    cells: Cells
    has_labels: bool
    notes: list[str]


def apply_labels(cells: Cells, labels: Mapping[str, str], settings: ColumnSettings, error: CellError) -> Labelled:
    """Replace codes by their labels, or keep them as numbers. Settings may name a value by its code or its label.

    Raises:
        DataError: If a labelled code among numbers may or may not be a measurement.
    """
    cells = _drop_codes(cells, [code for code, label in labels.items() if label in settings.missing])
    codes = cells.as_text()
    if settings.values:
        if not set(settings.values) <= set(labels.values()):
            labels = {code: label for code, label in labels.items() if code not in settings.values}
        return Labelled(Cells(replace_codes(codes, labels)), False, [])
    present = set(codes.drop_nulls().unique())
    unlabelled = list(present - set(labels))
    kept = {code for code, label in labels.items() if {code, label} & set(settings.not_missing)}
    unknown = {code: label for code, label in labels.items() if _NO_VALUE.fullmatch(label) and code not in kept}
    named = {code: label for code, label in labels.items() if code in present and code not in unknown}
    if settings.kind in ("category", "key", "text") or (settings.kind is None and _holds_categories(named, unlabelled)):
        note = "read the value labels instead of the codes"
        if unlabelled:
            note += ", and kept the codes that have no label"
        return Labelled(Cells(replace_codes(codes, labels)), True, [note])
    for code, label in named.items():
        if code in kept:
            continue
        if _NUMBER.fullmatch(label) and _NUMBER.fullmatch(code) and float(label) != float(code):
            wrong = f"has another number as its label, {excerpt(label)}"
            raise error(codes.index_of(code) or 0, code, wrong, f"values = {{{toml_key(code)} = {label}, ...}}")
        if settings.kind is None and not _is_on_scale(code, label, unlabelled):
            wrong = f"has the label {excerpt(label)} among numbers without labels, and may not be a measurement"
            setting = f'missing = ["{code}"], or kind = "number" to keep it, or kind = "category",'
            raise error(codes.index_of(code) or 0, code, wrong, setting)
    notes = []
    if unknown:
        notes.append(f"read {format_labels(unknown)} as missing, unless `not_missing` lists the code")
    if len(unknown) < len(labels):
        notes.append("read labelled codes as numbers")
    return Labelled(_drop_codes(cells, list(unknown)), False, notes)


def replace_codes(codes: pl.Series, labels: Mapping[str, str]) -> pl.Series:
    """Return the label of each code (n,), or the code itself if it has none."""
    return codes.replace(dict(labels)) if labels else codes


def format_labels(labels: Mapping[str, str]) -> str:
    """Return the first codes with their labels, such as `0 = no, 1 = yes`."""
    return join_first([f"{code} = {label[:40]}" for code, label in labels.items()])


def _drop_codes(cells: Cells, codes: Sequence[str]) -> Cells:
    """Return the cells with the given codes as missing values."""
    return cells.without(cells.as_text().is_in(codes).fill_null(False)) if codes else cells


def _holds_categories(named: Mapping[str, str], unlabelled: Sequence[str]) -> bool:
    """Return whether most of the different codes have a label, or some have one and the codes are not numbers."""
    if not named:
        return False
    return len(named) > len(unlabelled) or not all(map(_NUMBER.fullmatch, [*named, *unlabelled]))


def _is_on_scale(code: str, label: str, unlabelled: Sequence[str]) -> bool:
    """Return whether a labelled code is a measurement like the others, as in `0 = no pain` or `90 = 90 or older`."""
    if _SENTINEL.fullmatch(code):
        return False
    numbers = list(map(float, unlabelled))
    is_top_code = code in _NUMBER.findall(label) and re.search(r"[<>+\u2264\u2265]|\b(?:or|and)\b", label) is not None
    return is_top_code or min(numbers) - 1 <= float(code) <= max(numbers) + 1
