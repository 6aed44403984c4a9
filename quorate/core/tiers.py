"""The tiers among which a trained model is split, in the order in which data flows: device, edge, cloud.

A tier's speed is either given, or derived from times measured on this machine.
"""

from __future__ import annotations

from math import inf
from typing import Annotated

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, model_validator

from quorate.core.cluster import Rate, Seconds
from quorate.core.quantities import Size, operations_per_second

Speed = Annotated[float, BeforeValidator(operations_per_second), Field(gt=0)]
Watts = Annotated[float, Field(ge=0, allow_inf_nan=False)]


class Tier(BaseModel):
    """A machine that computes a part of a split model.

    Args:
        name: the tier's name.
        speed: floating-point operations per second.
        memory_rate: bytes per second at which it reads parameters, which may take longer than the computation.
        measured_factor: its slowdown relative to this machine; an alternative to `speed`.
        memory: bytes available for its part of a language model; unlimited by default.
        uplink: bytes per second to the next tier; the last tier needs none.
        round_trip: round-trip time to the next tier in seconds, as `ping` shows it.
        busy_watts: power while it computes; the objective "energy" needs all three powers of the first tier.
        idle_watts: power while it waits.
        radio_watts: power while it sends.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    name: str = Field(min_length=1)
    speed: Speed | None = None
    memory_rate: Rate = inf
    measured_factor: float | None = Field(default=None, gt=0, allow_inf_nan=False)
    memory: Size = inf
    uplink: Rate | None = None
    round_trip: Seconds = 0.0
    busy_watts: Watts | None = None
    idle_watts: Watts | None = None
    radio_watts: Watts | None = None

    @model_validator(mode="after")
    def _validate_speed(self) -> Tier:
        """Check that exactly one of `speed` and `measured_factor` is set."""
        if (self.speed is None) == (self.measured_factor is None):
            raise ValueError(f'tier "{self.name}" needs `speed`, e.g. "5 Gflop/s", or `measured_factor`, e.g. 10.0')
        return self

    @property
    def has_power(self) -> bool:
        """Whether all three power values are given."""
        return None not in (self.busy_watts, self.idle_watts, self.radio_watts)


class Tiers(BaseModel):
    """All tiers of a cluster file."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    tier: tuple[Tier, ...] = Field(min_length=1)

    @model_validator(mode="after")
    def _validate_names_and_uplinks(self) -> Tiers:
        """Check that tier names are unique, and that every tier but the last has an uplink."""
        names = [each.name for each in self.tier]
        if len(set(names)) < len(names):
            raise ValueError(f'two tiers have the name "{next(each for each in names if names.count(each) > 1)}"')
        for each in self.tier[:-1]:
            if each.uplink is None:
                raise ValueError(f'tier "{each.name}" needs `uplink`, its rate to the next tier, e.g. "50 Mbit/s"')
        return self
