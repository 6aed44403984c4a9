"""Formats measured machines as a cluster file with human-readable units; `cluster_file` reads it.

Values that are about equal on several machines are written once. Other values are exceptions, in [[node]] tables.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from statistics import median
from typing import Any, Literal

from pydantic import BaseModel, ConfigDict

from quorate.core.energy_settings import Power

_EQUAL = 1.2  # times the least of some values, up to which they count as equal
_SECONDS = {"ns": 1e-9, "us": 1e-6, "ms": 1e-3, "s": 1.0}
_RATES = {"bit/s": 1 / 8, "kbit/s": 1e3 / 8, "Mbit/s": 1e6 / 8, "Gbit/s": 1e9 / 8}
_SIZES = {"B": 1.0, "kB": 1e3, "MB": 1e6, "GB": 1e9}


class Machine(BaseModel):
    """The measurements of one rank's machine.

    Args:
        host: the host name.
        seconds_per_sample: compute time per sample.
        uplink: bytes per second.
        downlink: bytes per second.
        latency: seconds to the switch.
        encoding: the time to encode and decode, relative to the reference machine; None if unknown.
        overhead: processor seconds per message to another worker; None if unknown.
        memory: free bytes; None if unknown.
        watts: the idle and busy power draw; None if unknown.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    host: str
    seconds_per_sample: float
    uplink: float
    downlink: float
    latency: float
    encoding: float | None = None
    overhead: float | None = None
    memory: float | None = None
    watts: Power | None = None


def cluster_text(machines: Sequence[Machine], comment: str, transport: Literal["ideal", "gloo"] = "gloo") -> str:
    """Return the content of a cluster file.

    Args:
        machines: the measured machines, in rank order.
        comment: the text of the leading comment lines; the caller must remove line breaks and unprintable characters
            from the values in it.
    """
    shared: dict[str, str] = {}
    exceptions: dict[int, dict[str, str]] = {rank: {} for rank in range(len(machines))}
    for key, write in _WRITERS.items():
        written = _format_grouped_values(
            [getattr(machine, key) for machine in machines], write, _NEGLIGIBLE.get(key, 0.0)
        )
        known = [value for value in written if value is not None]
        if len(known) == len(machines):
            shared[key] = max(known, key=known.count)
        for rank, value in enumerate(written):
            if value is not None and value != shared.get(key):
                exceptions[rank][key] = value
    lines = [
        *(f"# {line}".rstrip() for line in comment.splitlines()),
        "",
        *_format_assignments(shared | {"transport": f'"{transport}"'}),
    ]
    tables: dict[tuple[tuple[str, str], ...], list[int]] = {}
    for rank, table in exceptions.items():
        if table:
            tables.setdefault(tuple(table.items()), []).append(rank)
    for items, ranks in tables.items():
        lines += ["", "[[node]]", *_format_assignments({"ranks": str(ranks), **dict(items)})]
    return "\n".join(lines) + "\n"


def _format_assignments(table: Mapping[str, str]) -> list[str]:
    """Format a table as TOML lines of the form `key = value`."""
    return [f"{key} = {value}" for key, value in table.items()]


def _format_grouped_values(values: Sequence[Any], write: Callable[[Any], str], negligible: float) -> list[str | None]:
    """Format each machine's value, with the same text for values that are about equal; None where it is unknown."""
    size: Callable[[int], float] = lambda rank: _magnitude(values[rank])  # noqa: E731
    order = sorted((rank for rank, value in enumerate(values) if value is not None), key=size)
    written: list[str | None] = [None] * len(values)
    while order:
        limit = max(size(order[0]) * _EQUAL, size(order[0]) + negligible)
        equal = [rank for rank in order if size(rank) <= limit]
        text = write(_median_value([values[rank] for rank in equal]))
        for rank in equal:
            written[rank] = text
        order = order[len(equal) :]
    return written


def _magnitude(value: float | Power) -> float:
    """Return the number by which a value is compared: the busy watts of a `Power`, otherwise the value itself."""
    return value.busy if isinstance(value, Power) else value


def _median_value(values: Sequence[Any]) -> Any:
    """Return the median of the values; for `Power`, the medians of idle and busy power separately."""
    if isinstance(values[0], Power):
        return Power(idle=median(each.idle for each in values), busy=median(each.busy for each in values))
    return median(values)


def format_quantity(value: float, units: Mapping[str, float]) -> str:
    """Return a value with three significant digits and the largest unit that it reaches, e.g. "12.5 Mbit/s".

    Args:
        units: the size of each unit, in ascending order.
    """
    value = float(f"{value:.3g}")
    reached = [unit for unit, worth in units.items() if value >= worth * (1 - 1e-9)] or list(units)[:1]
    return f"{value / units[reached[-1]]:.3g} {reached[-1]}"


def _make_unit_formatter(units: Mapping[str, float]) -> Callable[[float], str]:
    """Return a function that formats a value with one of these units, as a quoted TOML string."""
    return lambda value: f'"{format_quantity(value, units)}"'


def _format_power(power: Power) -> str:
    """Format idle and busy power as a TOML inline table."""
    return f"{{ idle = {power.idle:.3g}, busy = {power.busy:.3g} }}"


_WRITERS: dict[str, Callable[[Any], str]] = {
    "seconds_per_sample": _make_unit_formatter(_SECONDS),
    "uplink": _make_unit_formatter(_RATES),
    "downlink": _make_unit_formatter(_RATES),
    "latency": _make_unit_formatter(_SECONDS),
    "encoding": lambda factor: f"{factor:.2g}",
    "overhead": _make_unit_formatter(_SECONDS),
    "memory": _make_unit_formatter(_SIZES),
    "watts": _format_power,
}
_NEGLIGIBLE = {"latency": 20e-6, "encoding": 0.2, "overhead": 100e-6}
"""Absolute differences that count as equal, in addition to the relative tolerance `_EQUAL`."""
