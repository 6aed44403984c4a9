"""The spellings of amounts: currencies, units of several words, and the notations of accountants."""

from __future__ import annotations

import polars as pl

from quorate.tasks.columns.codes import _UNIT

CURRENCY = (
    r"(?:[A-Z]{0,3}\p{Sc}|(?:Rs|Rp|[Kk]r|S?Fr)\.?|z\u0142|K\u010d"
    r"|USD|EUR|GBP|CHF|JPY|CNY|INR|CAD|AUD|NZD|SEK|NOK|DKK|PLN|CZK|BRL|MXN|ZAR|AED|SGD|HKD)"
)
LONG_UNIT = (
    r"(?i:(?:sq|square|cu|cubic|fl|fluid|deg|degrees?|thousand|million|billion|mio|mrd)\.? [\p{L}\p{Sc}]+\.?"
    r"|(?:[\p{L}\p{Sc}%]+ )?per \p{L}+|mm hg|years old"
    r"|(?:[\p{L}\p{Sc}%]+ )?/ ?(?:min|hr|hour|day|night|wk|week|mo|month|yr|year|kg|lb|sqft|m[2\u00b2]|[mnu\u00b5]l))"
)
"""Units with a blank or a leading slash. Not any words, since `12 Main Street` is no amount."""
_DASH_FOR_ZERO = r"^(?:\p{Sc}\s*-|-\s*\p{Sc})$"
_REWRITES = (
    (r"\s{2,}", " "),
    (rf"^({CURRENCY}) ?\(", "(${1}"),  # $(300)
    (rf"\) ?(%|{CURRENCY})$", "${1})"),  # (4.5)%
    (r"(\d)[.,]--?( |\p{Sc}|$)", "${1}${2}"),  # `12.-` has no cents, and is not negative
    (_DASH_FOR_ZERO, "0"),
)
_AMOUNT = rf"^[^\d]{{0,8}}{CURRENCY} ?\(?\d|^\W{{0,2}}\d[\d.,' -]*(?:[%+\u00b0]|(?:{CURRENCY}|{_UNIT.pattern})(?:\W|$))"
_SAMPLE = 1000  # cells
_LONGEST = 40  # characters of an amount
_LEAST_SHARE = 0.3


def normalize_amounts(text: pl.Series) -> pl.Series:
    """Rewrite the notations of accountants, such as `$(300)`, `12.-` and `$ -`, in their usual forms."""
    for pattern, replacement in _REWRITES:
        text = text.str.replace_all(pattern, replacement)
    return text


def describe_amounts(text: pl.Series, unit: str) -> str:
    """Return what was assumed when these cells became numbers; "" for plain numbers."""
    text = text.drop_nulls().cast(pl.String)
    parts = [unit] if unit else []
    if text.str.contains(r"\(\D*\d.*\)").any():
        parts.append("parentheses are negative")
    if text.str.contains(_DASH_FOR_ZERO).any():
        parts.append("a dash is 0")
    return "; ".join(parts)


def has_many_amounts(text: pl.Series, few: int) -> bool:
    """Return whether many texts have a currency or a known unit, and more than `few` of these differ."""
    present = text.drop_nulls()
    sample = present.gather_every(max(1, len(present) // _SAMPLE)).cast(pl.String)
    short = sample.filter(sample.str.len_chars() <= _LONGEST)
    amounts = short.filter(short.str.contains(_AMOUNT))
    return amounts.n_unique() > few and len(amounts) >= _LEAST_SHARE * len(sample)
