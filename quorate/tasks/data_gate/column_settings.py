"""The settings below `[columns.NAME]`, with which users resolve what a column's cells leave ambiguous."""

from __future__ import annotations

import json
import re
from collections.abc import Sequence
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict, Field, FiniteFloat, field_validator

Kind = Literal["number", "category", "date", "text", "key", "ignore"]

_YES = ("1", "yes", "y", "true", "ja", "j", "oui", "s\u00ed", "si", "sim", "tak", "\u0434\u0430")
_NO = ("0", "no", "n", "false", "nein", "non", "n\u00e3o", "nee", "nie", "\u043d\u0435\u0442")
_SHOWN = 5  # spellings in a hint


class ColumnSettings(BaseModel):
    """How to read a column.

    Args:
        from: the column's name in this file, if it differs.
        kind: "number"; "category", one of several texts; "date"; "text"; "key", which names the row; or "ignore".
            Models use the first three. None: decided by the cells.
        decimal: the decimal mark, "." or ",".
        date: whether "day first" or "month first" is meant by 05/10/2024; or "year first", as in 24-05-31.
        first_year: the earliest year that two digits stand for: with 1920, `19` is 2019 and `20` is 1920. None: 1931.
        unit: the unit of the numbers, after `factor`, such as "mg". Cells that name another known unit are converted.
        factor: multiplier for all numbers, such as 0.001 to convert milligrams where other sites use grams.
        values: a mapping from this file's spellings to the shared values: `{Ja = "1", Nein = "0"}`.
        missing: cell texts that mean a missing value, such as "<5".
        not_missing: usual markers of a missing value that are categories in this column, such as "NA" or "null".
        bounds: what cells such as `>90` count as: "limit", the number without its sign; or a number for each, before
            `factor`: `{">90" = 95, "<0.5" = 0.25}`. None: among numbers, they are an error.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    source: str | None = Field(default=None, alias="from")
    kind: Kind | None = None
    decimal: Literal[".", ","] | None = None
    date: Literal["day first", "month first", "year first"] | None = None
    first_year: int | None = Field(default=None, ge=1000, le=2900)
    unit: str | None = None
    factor: float = Field(default=1.0, allow_inf_nan=False)
    values: dict[str, str | int | float] = Field(default_factory=dict)
    missing: tuple[str, ...] = ()
    not_missing: tuple[str, ...] = ()
    bounds: Literal["limit"] | dict[str, FiniteFloat] | None = None

    @field_validator("missing", "not_missing", mode="before")
    @classmethod
    def _accept_numbers(cls, given: Any) -> Any:
        """Convert numbers in a list of cells to strings before validation."""
        if not isinstance(given, list | tuple):
            return given
        return tuple(str(each) if type(each) in (int, float) else each for each in given)


def is_yes_or_no(text: str) -> bool:
    """Return whether a text is a word for yes or no."""
    return text.lower() in _YES + _NO


def toml_key(name: str) -> str:
    """Return a name as a key of TOML, in quotation marks if it needs some."""
    return name if re.fullmatch(r"[\w-]+", name, re.ASCII) else json.dumps(name, ensure_ascii=False)


def setting_hint(setting: str, name: str, where: str) -> str:
    """Return a hint that tells the user to write `setting` in the settings section of the column `name`.

    Args:
        where: name of the settings file.
    """
    return f"write {setting} below [columns.{toml_key(name)}] in {where}"


def suggest_values_setting(own: Sequence[str], others: Sequence[str]) -> str:
    """Return a `values = {...}` setting from this site's spellings to the others'; only yes/no words are filled in."""
    yes, no = (next((each for each in others if each.lower() in words), "...") for words in (_YES, _NO))
    meant = {each: yes if each.lower() in _YES else no if each.lower() in _NO else "..." for each in own[:_SHOWN]}
    return f"values = {{{', '.join(f'{toml_key(each)} = {json.dumps(name)}' for each, name in meant.items())}}}"
