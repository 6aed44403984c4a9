"""Distinguishes codes that begin with digits, such as postcodes, from numbers with units."""

from __future__ import annotations

import re
from collections.abc import Collection

import polars as pl

_FIRST = 1000  # rows that are looked at before all others
_MOST = 100  # different labelled codes in a column
_LABELLED = re.compile(r"(?P<code>[+-]?\d+)(?P<mark>[\s_:=.)|-]*)(?P<label>[^\W\d_].*)?")
_ORDINAL = re.compile(r"(?i)\d+(?:st|nd|rd|th)")
_UNIT = re.compile(
    r"(?:[kmcdnu\u00b5\u03bc]?(?:g|m|l|L|s|mol|Pa)|mcg|ml|mL|[kMGT]i?B|[kMG]?(?:Wh|Hz)|[kM]W|mV|mA|k?cal|mmHg|bar|psi|IU"
    r"|(?i:lbs?|oz|ft|in|mi|yd|mph|kph|t|h|d|hrs?|mins?|secs?|yrs?|wks?|mos?|k|mio|bn|usd|eur|gbp|chf|jpy|cny|inr"
    r"|(?:second|minute|hour|day|week|month|year|gram|kilo|pound|ounce|met(?:er|re)|lit(?:er|re)|mile|dollar|euro|cent)s?"
    r"|tage?|wochen?|monate?|jahre?))[23\u00b2\u00b3]?(?:/\S+)?\.?"
)


def has_codes(text: pl.Series, few: int) -> bool:
    """Return whether the texts are codes: any has a leading zero, or all are IDs such as 1001X.

    IDs must be unique, of equal length, and more than `few` in number.
    """
    known = text.drop_nulls().cast(pl.String)
    if known.str.contains(r"^0\d").any():
        return True
    with_letter = all(bool(some.str.contains(r"\d\p{L}").all()) for some in (known.head(_FIRST), known))
    return with_letter and known.str.len_chars().n_unique() == 1 and len(known) > few and known.n_unique() == len(known)


def is_singular_and_plural(units: Collection[str]) -> bool:
    """Return whether the units are one word's singular and plural, such as `day` and `days`, unlike `m` and `ms`."""
    word = min(units, key=len)
    is_word = word.isalpha() and (word in ("yr", "hr", "wk", "mo", "lb") or (len(word) > 2 and word[1:].islower()))
    return is_word and set(units) in (
        {word, f"{word}s"},
        {"Tag", "Tage"},
        {"Woche", "Wochen"},
        {"Monat", "Monate"},
        {"Jahr", "Jahre"},
    )


def has_labelled_codes(text: pl.Series) -> bool:
    """Return whether texts are codes with labels, such as `1_female`, `2 high` or `3rd`; some may have no label.

    A label belongs to one number, and a unit to many. So `5 mg` and `1 g` are told from codes by the usual units.
    """
    if text.head(_FIRST).n_unique() > _MOST or len(names := text.drop_nulls().unique().cast(pl.String)) > _MOST:
        return False
    if len(names) and all(map(_ORDINAL.fullmatch, names)):
        return True
    found = [each for each in map(_LABELLED.fullmatch, names) if each and each["label"]]
    found = [each for each in found if not re.fullmatch(r"[eE][+-]?\d+", each["label"])]  # exponents
    pairs = {(each["code"], each["label"].casefold()) for each in found}
    labels = {label for _, label in pairs}
    if len(labels) > 1 and all("_" in each["mark"] for each in found):
        return True
    if len(labels) < len(pairs) or all(_UNIT.fullmatch(each["label"]) for each in found):
        return False
    plain = len(names) - len(found)
    return not plain or (len(labels) > 1 and plain <= 10)  # a scale from `0 never` to `10 always`
