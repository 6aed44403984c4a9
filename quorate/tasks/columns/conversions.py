"""The units that Quorate knows, and their conversions. A unit such as `mg/dL` is known if its parts are."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from functools import cache
from typing import NamedTuple

import polars as pl

from quorate.tasks.columns.codes import is_singular_and_plural

_PREFIXES = {"k": 1e3, "": 1.0, "d": 1e-1, "c": 1e-2, "m": 1e-3, "u": 1e-6, "n": 1e-9, "p": 1e-12}
_LONG_PREFIXES = {"kilo": 1e3, "": 1.0, "centi": 1e-2, "milli": 1e-3, "micro": 1e-6}
_DIGITS = 13  # of a converted number, so that 0.48 g are exactly 480 mg


class Unit(NamedTuple):
    """A number x in this unit is `size * x + zero` in the base unit of its `quantity`."""

    quantity: str
    size: float
    zero: float = 0.0


@cache
def _list_units() -> tuple[dict[str, Unit], dict[str, Unit]]:
    """Return the symbols, whose case matters, and the words in lower case and in the singular."""
    from scipy import constants

    bases = {"g": "mass", "m": "length", "l": "volume", "s": "time", "mol": "amount", "Pa": "pressure", "J": "energy"}
    symbols = {
        prefix + base: Unit(quantity, size) for base, quantity in bases.items() for prefix, size in _PREFIXES.items()
    }
    for ambiguous in ("pm", "ds", "cs", "ks"):  # more likely a time of day, or abbreviations
        del symbols[ambiguous]
    sizes = {
        "mass": {"kg kilo": 1e3, "mcg": 1e-6, "lb pound": 1e3 * constants.lb, "oz ounce": 1e3 * constants.oz},
        "length": {
            "cm": 1e-2,
            "km": 1e3,
            "in inch inches": constants.inch,
            "ft foot feet": constants.foot,
            "yd yard": constants.yard,
            "mi mile": constants.mile,
        },
        "time": {
            "sec second": 1.0,
            "min minute": constants.minute,
            "h hr hour": constants.hour,
            "d day tag tage": constants.day,
            "wk week woche wochen": constants.week,
            "mo month monat monate": constants.Julian_year / 12,
            "yr year jahr jahre": constants.Julian_year,
        },
        "pressure": {"mmhg": constants.mmHg, "hpa": 1e2, "bar": constants.bar, "psi": constants.psi},
        "energy": {"kcal": 1e3 * constants.calorie, "wh": constants.hour, "kwh": 1e3 * constants.hour},
    }
    words = {
        word: Unit(quantity, size)
        for quantity, known in sizes.items()
        for names, size in known.items()
        for word in names.split()
    }
    for word, symbol in {"gram": "g", "meter": "m", "metre": "m", "liter": "l", "litre": "l"}.items():
        words |= {prefix + word: Unit(bases[symbol], size) for prefix, size in _LONG_PREFIXES.items()}
    words["\N{DEGREE SIGN}c"] = Unit("temperature", 1.0)
    words["\N{DEGREE SIGN}f"] = Unit("temperature", 5 / 9, -32 * 5 / 9)
    return symbols, words


def parse_unit(text: str) -> Unit | None:
    """Return the meaning of a unit; None if it is unknown."""
    symbols, words = _list_units()
    text = text.replace(" ", "").replace("\N{MICRO SIGN}", "u").replace("\N{GREEK SMALL LETTER MU}", "u")
    parts = []
    for name in text.removesuffix(".").split("/"):
        word = name.lower()
        part = symbols.get(name.replace("L", "l")) or words.get(word)
        if part is None and len(word) > 2:
            part = words.get(word.removesuffix("s"))
        if part is None:
            return None
        parts.append(part)
    quantity, size, zero = parts[0]
    for part in parts[1:]:
        quantity += f"/{part.quantity}"
        size /= part.size
    return Unit(quantity, float(f"{size:.15g}"), zero)


def is_same_unit(first: str, second: str) -> bool:
    """Return whether two texts are spellings of one unit."""
    if first.replace("L", "l") == second.replace("L", "l") or is_singular_and_plural({first, second}):
        return True
    known = parse_unit(first)
    return known is not None and known == parse_unit(second)


def is_convertible(source: str, target: str) -> bool:
    """Return whether numbers can be converted from one unit to another."""
    if is_same_unit(source, target):
        return True
    old, new = parse_unit(source), parse_unit(target)
    return old is not None and new is not None and old.quantity == new.quantity


def convert_numbers(values: pl.Series, source: str, target: str) -> pl.Series:
    """Return numbers in another unit, for which `is_convertible` must hold."""
    if is_same_unit(source, target):
        return values
    old, new = parse_unit(source), parse_unit(target)
    assert old is not None
    assert new is not None
    return ((values * old.size + (old.zero - new.zero)) / new.size).round_sig_figs(_DIGITS)


def choose_unit(units: Iterable[str]) -> str:
    """Return the most frequent unit, or the first of several; "" stands for a unit that is not stated."""
    stated = list(filter(None, units))
    votes = Counter({each: sum(is_same_unit(each, other) for other in stated) for each in dict.fromkeys(stated)})
    return votes.most_common(1)[0][0] if votes else ""
