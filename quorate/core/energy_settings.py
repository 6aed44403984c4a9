"""The energy and cost settings of [cluster], and their defaults.

The sources of the defaults are Cloud Carbon Footprint, "Methodology", appendix I, and CodeCarbon, "Methodology".
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, model_serializer, model_validator

Amount = Annotated[float, Field(ge=0, allow_inf_nan=False)]
Effectiveness = Annotated[float, Field(ge=1, allow_inf_nan=False)]


def _validate_currency(text: str) -> str:
    """Return the currency code or sign if it has 1 to 8 printable characters and no space; raise otherwise."""
    if not 0 < len(text) <= 8 or not text.isprintable() or " " in text:
        raise ValueError('write a currency as a code or a sign, e.g. "EUR"')
    return text


Currency = Annotated[str, AfterValidator(_validate_currency)]

KEYS = ("watts", "joules_per_gb", "price", "grams_per_kwh", "pue")
"""The energy and cost keys of [cluster] and of its nodes."""
_LATER = (*KEYS, "encoding", "overhead", "currency", "site")


class Power(BaseModel):
    """The power draw of a machine.

    Args:
        idle: watts while it waits.
        busy: watts while it computes.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    idle: Amount
    busy: Amount

    @model_validator(mode="after")
    def _validate_busy_power(self) -> Power:
        """Check that the busy power draw is at least the idle power draw."""
        if self.busy < self.idle:
            raise ValueError(f"the `busy` power must be at least the `idle` power, {self.idle:g} W")
        return self


class Price(BaseModel):
    """Prices of a machine, in the `currency` of [cluster].

    Args:
        kwh: price per kilowatt-hour.
        hour: price per hour in which the machine takes part in the run, i.e. its rent.
        gb: price per gigabyte sent.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    kwh: Amount = 0.0
    hour: Amount = 0.0
    gb: Amount = 0.0


POWER = Power(idle=0.74, busy=3.5)
"""Average power draw of a virtual core at Amazon Web Services (Cloud Carbon Footprint)."""
JOULES_PER_GB = 3600.0
"""Network energy: 0.001 kWh per gigabyte, as between data centres (Cloud Carbon Footprint)."""
GRAMS_PER_KWH = 475.0
"""Grams of CO2 equivalents per kWh: the world average for electricity (CodeCarbon)."""
PUE = 1.0
"""Power usage effectiveness of a machine without its own cooling; Amazon's is 1.135 (Cloud Carbon Footprint)."""


class StoredAsBefore(BaseModel):
    """Base of settings that omit unset newer keys when serialized, so that hashes match those of older versions."""

    @model_serializer(mode="wrap")
    def _omit_unset_newer_keys(self, write: Callable[[Any], dict[str, Any]]) -> dict[str, Any]:
        """Serialize the settings without newer keys that are None, so that hashes match older versions."""
        return {key: value for key, value in write(self).items() if value is not None or key not in _LATER}
