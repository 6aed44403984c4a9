"""Quantities as people write them: a number, or a number with a unit, e.g. "10 Mbit/s", "1,5 ms", "2 GiB", "1 day"."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated, Any

from pydantic import BeforeValidator, Field

_SECONDS = {"s": 1.0, "ms": 1e-3, "us": 1e-6, "ns": 1e-9, "min": 60.0, "h": 3600.0}
_ALSO_SECONDS = {
    **dict.fromkeys(("µs", "\u03bcs"), 1e-6),  # the micro sign, and the Greek letter
    **dict.fromkeys(("sec", "secs", "second", "seconds"), 1.0),
    **dict.fromkeys(("mins", "minute", "minutes"), 60.0),
    **dict.fromkeys(("hr", "hrs", "hour", "hours"), 3600.0),
    **dict.fromkeys(("d", "day", "days"), 86400.0),
}
_PREFIXES = {"": 1.0, "k": 1e3, "M": 1e6, "G": 1e9, "T": 1e12}
_BITS = {f"{prefix}bit/s": worth / 8 for prefix, worth in _PREFIXES.items() if prefix != "T"}
_BYTES = {f"{prefix}B/s": worth for prefix, worth in _PREFIXES.items() if prefix != "T"}
_ALSO_RATES = {f"{prefix}{sign}": worth / 8 for prefix, worth in _PREFIXES.items() for sign in ("bps", "b/s")}
_SIZES = {f"{prefix}B": worth for prefix, worth in _PREFIXES.items()}
_BINARY = {f"{prefix}iB": 1024.0**power for power, prefix in enumerate("KMGT", start=1)}
_OPERATIONS = {f"{prefix}flop/s": worth for prefix, worth in _PREFIXES.items() if prefix != "k"}
_QUANTITY = re.compile(r"\s*([0-9.,]+(?:[eE][-+]?[0-9]+)?)\s*(\S+)\s*")


def seconds(value: Any) -> Any:
    """Read a duration: seconds as a number, or a number with a unit, e.g. "0.1 ms"."""
    return _parse_quantity(value, _SECONDS, _ALSO_SECONDS)


def bytes_per_second(value: Any) -> Any:
    """Read a rate: bytes per second as a number, or a number with a unit, e.g. "100 Mbit/s", "10 MB/s"."""
    binary = {f"{unit}/s": worth for unit, worth in _BINARY.items()}
    return _parse_quantity(value, _BITS | _BYTES, _ALSO_RATES | binary)


def parse_size(value: Any) -> Any:
    """Read a size: bytes as a number, or a number with a unit, e.g. "2 GB"."""
    return _parse_quantity(value, _SIZES, _BINARY)


def operations_per_second(value: Any) -> Any:
    """Read a speed: floating-point operations per second as a number, or a number with a unit, e.g. "5 Gflop/s"."""
    return _parse_quantity(value, _OPERATIONS, {})


def _parse_quantity(value: Any, units: Mapping[str, float], also: Mapping[str, float]) -> Any:
    """Parse a string of a number and a unit into base units; return other values unchanged.

    Args:
        units: the units that error messages list, with their values in base units.
        also: further accepted spellings, with their values.
    """
    if not isinstance(value, str):
        return value
    match = _QUANTITY.fullmatch(value)
    worth = None if match is None else _unit_factor(match[2], {**also, **units})
    number = None if match is None else _parse_number(match[1], match[2])
    if worth is None or number is None:
        raise ValueError(f"write a number with one of the units {', '.join(units)}, not {value!r}")
    return number * worth


def _unit_factor(unit: str, units: Mapping[str, float]) -> float | None:
    """Return a unit's value in base units, or None; case matters only where it is ambiguous, as in Mb/s and MB/s."""
    alike = {worth for name, worth in units.items() if name.lower() == unit.lower()}
    return units[unit] if unit in units else alike.pop() if len(alike) == 1 else None


def _parse_number(text: str, unit: str) -> float | None:
    """Parse a number with a decimal point or comma; return None if it is invalid.

    Raises:
        ValueError: if the comma could also be a thousands separator.
    """
    if re.fullmatch(r"[1-9][0-9]{0,2},[0-9]{3}", text):
        whole = text.replace(",", "")
        raise ValueError(f"write {whole} {unit} or {text.replace(',', '.')} {unit}: `{text}` can mean either")
    try:
        return float(text.replace(",", ".", 1))
    except ValueError:
        return None


Seconds = Annotated[float, BeforeValidator(seconds), Field(ge=0, allow_inf_nan=False)]
Rate = Annotated[float, BeforeValidator(bytes_per_second), Field(gt=0)]
Size = Annotated[float, BeforeValidator(parse_size), Field(gt=0)]
