"""`placement.json` in a run's folder: which tier computes which units of the model, and when a sample leaves early.

`Placement` describes version 1; a reader ignores other keys.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError, model_validator

from quorate.core.errors import DataError
from quorate.core.files import quote_path, read_bounded, write_json

FILE = "placement.json"
_MOST = 1 << 24  # bytes

Objective = Literal["latency", "throughput", "energy"]


class _Part(BaseModel):
    model_config = ConfigDict(extra="ignore", frozen=True)


class TierUnits(_Part):
    """The units that one tier computes.

    Args:
        name: the tier's name.
        units: names of consecutive units of the model; [] if it has none.
        spares: units of other tiers that this tier also computes, so that those tiers may be lost.
    """

    name: str = Field(min_length=1)
    units: tuple[str, ...] = ()
    spares: tuple[str, ...] = ()


class Exit(_Part):
    """An early exit.

    Args:
        after: the unit whose output it takes.
        threshold: the minimum probability of the most likely class at which a sample leaves.
        weights: name of the exit's file, in the same folder.
    """

    after: str
    threshold: float = Field(ge=0, le=1)
    weights: str = Field(pattern=r"^exit-[A-Za-z0-9_.-]+\.safetensors$")


class Placement(_Part):
    """Which tier computes which units of a model.

    Args:
        format: the version.
        objective: what was optimised.
        tiers: the tiers, in the order in which the data pass through them.
        codec: codec for the activations between tiers, as recipes name it, e.g. "int8"; null: they are not encoded.
        exits: where samples may leave early.
        seconds: expected latency of one sample, from its input on the first tier until the answer is back there.
    """

    format: Literal[1] = 1
    objective: Objective = "latency"
    tiers: Annotated[tuple[TierUnits, ...], Field(min_length=1)]
    codec: str | None = None
    exits: tuple[Exit, ...] = ()
    seconds: float = Field(ge=0, allow_inf_nan=False)

    @model_validator(mode="after")
    def _check_consistency(self) -> Placement:
        """Check that tier names and units are unique, and that spares and exits refer to existing units in order."""
        names, units = [tier.name for tier in self.tiers], self.units
        if len(set(names)) < len(names):
            raise ValueError("two tiers have the same name")
        if not units or len(set(units)) < len(units):
            raise ValueError("each unit must be on one tier")
        if not all(set(tier.spares) <= set(units) for tier in self.tiers):
            raise ValueError("a spare unit is on no tier")
        for each in self.exits:
            if each.after not in units:
                raise ValueError(f"the exit after `{each.after}` follows no unit")
        if [each.after for each in self.exits] != [unit for unit in units if unit in {e.after for e in self.exits}]:
            raise ValueError("the exits must follow different units, in the order of the units")
        return self

    @property
    def units(self) -> tuple[str, ...]:
        """All units in the order of the model."""
        return tuple(unit for tier in self.tiers for unit in tier.units)


def write(run: Path, placement: Placement) -> Path:
    """Write a placement to `placement.json` in a run's folder, and return the file's path.

    Raises:
        WriteError: if that is not possible.
    """
    write_json(run / FILE, placement.model_dump(mode="json"))
    return run / FILE


def read(run: Path) -> Placement:
    """Read a run's `placement.json`.

    Raises:
        DataError: if there is none, or it is damaged or of a later version.
    """
    path = run / FILE
    if not path.exists():
        raise DataError(f"`{run}` has no `{FILE}`", f"quorate place {quote_path(run)} --cluster home")
    try:
        return Placement.model_validate_json(read_bounded(path, _MOST, "placement"), strict=True)
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(map(str, first["loc"]))
        what = f"`{where}`: {first['msg']}" if where else first["msg"].removeprefix("Value error, ")
        raise DataError(
            f"`{path}` is not a placement of format 1: {what}", f"quorate place {quote_path(run)} --cluster home"
        ) from error
