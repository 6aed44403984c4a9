"""Which texts are the same category.

A program that holds whole numbers as floats writes 3 as "3.0", as pandas does once a column has a missing value. So
"3.0" and "3" are one category, except in a column of *codes*, where "250", "250.0" and "250.00" are three diagnoses.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Sequence

from quorate.core.unicode_forms import normalize_text

_WHOLE = re.compile(r"-?(0|[1-9][0-9]*)")
_WHOLE_FLOAT = re.compile(rf"{_WHOLE.pattern}\.0")
_FLOAT = re.compile(rf"{_WHOLE.pattern}\.(0|[0-9]*[1-9])")
_DECIMALS = re.compile(r"[^\W_]?[0-9]+\.[0-9]+")  # a code may begin with a letter


def is_whole(text: str) -> bool:
    """Return whether a text is a whole number without decimals."""
    return _WHOLE.fullmatch(text) is not None


def drop_zero(text: str) -> str:
    """Return "3" for "3.0", and any other text as it is."""
    return text.removesuffix(".0") if _WHOLE_FLOAT.fullmatch(text) else text


def are_codes(texts: Collection[str]) -> bool:
    """Return whether the different texts of one source are codes, and not numbers.

    No float is written as "250.00", "008.0" or "V45.1". Nor does one program write both "250" and "250.0"; among whole
    numbers only, these come from files that were joined.
    """
    decimals = [each for each in texts if _DECIMALS.fullmatch(each)]
    if not all(map(_FLOAT.fullmatch, decimals)):
        return True
    wholes = [drop_zero(each) for each in decimals if _WHOLE_FLOAT.fullmatch(each)]
    return len(wholes) < len(decimals) and not set(wholes).isdisjoint(texts)


def list_spellings(names: Collection[str], has_codes: bool) -> dict[str, str]:
    """Return the name that each normalized text means."""
    normal = {normalize_text(name): name for name in names}
    if has_codes:
        return normal
    others = {f"{text}.0" if is_whole(text) else drop_zero(text): name for text, name in normal.items()}
    return others | normal


def match_spellings(values: Sequence[str | None], names: Collection[str], has_codes: bool) -> list[str | None]:
    """Replace each value by the name that it means, whatever the other values are.

    They may differ in their letters' widths and their accents' encoding, and in ".0" unless the names are codes.
    """
    others = {each for each in values if each is not None}.difference(names)
    if not others:
        return list(values)
    spellings = list_spellings(names, has_codes)
    meant = {each: spellings.get(normalize_text(each), each) for each in others}
    return [None if each is None else meant.get(each, each) for each in values]
