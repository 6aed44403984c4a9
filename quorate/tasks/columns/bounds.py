"""Cells such as `>90` and `<0.5`, which laboratories report for values beyond the range that they can measure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import polars as pl

from quorate.tasks.columns import Cells
from quorate.tasks.columns.spellings import normalize_cell
from quorate.tasks.columns.written import _CELL, _SIGNS
from quorate.tasks.data_gate.column_settings import toml_key

_SIGN = r"^(?:[<>\uff1c\uff1e]\s?(?:/?=)?|=[<>]|[\u2264-\u2267\u2a7d\u2a7e])\s*"
_AND_MORE = r"^(\d{2,}) ?\+$"  # `90+`, unlike the grade `2+`
_RANGE = r"\d\s*(?:-|\u2013|to|:)\s*<?\d"  # also titres such as 1:40


def list_bounds(cells: Cells) -> list[str]:
    """Return the different cells that are bounds, in the order of their first rows."""
    if cells.text.null_count() == len(cells):
        return []
    text = cells.text if cells.text.dtype == pl.String else cells.text.unique(maintain_order=True).cast(pl.String)
    signed = text.filter(text.str.contains(f"{_SIGN}|{_AND_MORE}")).unique(maintain_order=True)
    return signed.filter(_is_number(_strip_signs(signed))).to_list()


def is_measured(cells: Cells, bounds: list[str], few: int) -> bool:
    """Return whether the other cells are numbers, rather than classes such as `18-65` between `<18` and `>65`.

    Args:
        few: The most single numbers that a column of such classes has.
    """
    names = cells.as_text().drop_nulls().unique()
    names = names.filter(~names.is_in(bounds))
    numbers = int(_is_number(names).sum())
    if numbers <= few and names.str.contains(_RANGE).any():
        return False
    return numbers > 0 and 2 * numbers >= len(names)


def replace_bounds(cells: Cells, bounds: list[str], setting: str | Mapping[str, float]) -> Cells:
    """Replace bounds by their limits, or by the numbers that the setting lists; blanks in a bound don't matter."""
    text = cells.text.cast(pl.String)
    if isinstance(setting, str):
        return replace(cells, text=text.replace(bounds, _strip_signs(pl.Series(bounds))))
    listed = {_drop_blanks(bound): number for bound, number in setting.items()}
    meant = [listed.get(_drop_blanks(bound)) for bound in bounds]
    numbers = text.replace_strict(bounds, pl.Series(meant, dtype=pl.Float64), default=None, return_dtype=pl.Float64)
    text = text.set(numbers.is_not_null(), None)
    return replace(cells, text=text, numbers=numbers if cells.numbers is None else numbers.fill_null(cells.numbers))


def suggest_settings(bound: str) -> str:
    """Return the settings that say what a bound counts as."""
    return (
        f'bounds = "limit" to drop the sign, or bounds = {{{toml_key(bound)} = ...}} with the number that it counts as,'
        f' or missing = [{toml_key(bound)}], or kind = "category"'
    )


def _strip_signs(text: pl.Series) -> pl.Series:
    return text.str.replace(_SIGN, "").str.replace(_AND_MORE, "$1")


def _is_number(text: pl.Series) -> pl.Series:
    return text.str.replace_many(_SIGNS).str.contains(_CELL) & ~text.str.contains(_RANGE)


def _drop_blanks(text: str) -> str:
    return "".join(normalize_cell(text).split())
