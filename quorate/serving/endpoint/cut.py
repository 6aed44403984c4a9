"""Where a tier stops, and the codec of what it sends on: chosen by hand, or by the run's `placement.json`."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from quorate.core.errors import DataError, RecipeError
from quorate.serving.placement import exits, plan
from quorate.serving.tiers.tier import EarlyExit
from quorate.training.inference_units import InferenceUnits


class Cut(NamedTuple):
    """What a tier gives the next one.

    Args:
        first: number of the first unit of the next tier; the number of units if there is nothing left to do.
        codec: of the activations; None: they are sent as they are.
        exits: early exits on this tier.
    """

    first: int
    codec: str | None
    exits: tuple[EarlyExit, ...] = ()


def cut_of(run: Path, units: InferenceUnits, tier: str, unit: str | None = None, codec: str | None = None) -> Cut:
    """Return where a tier stops.

    Args:
        unit: the first one of the next tier; None: by the run's placement.
        codec: instead of the placement's.

    Raises:
        QuorateError: if there is no such unit, or no placement of this model.
    """
    if unit is not None:
        return Cut(units.index(unit), codec)
    if not (run / plan.FILE).exists():
        raise RecipeError(
            f"`{run}` has no {plan.FILE}, which says what each tier computes",
            f"--cut UNIT, the first unit of the next tier, one of {', '.join(units.names)}; or quorate place",
        )
    placed = plan.read(run)
    names = [each.name for each in placed.tiers]
    if placed.units != units.names:
        raise DataError(f"`{run / plan.FILE}` has other units than the model", "make it again: quorate place")
    if tier not in names:
        raise DataError(f"`{run / plan.FILE}` has no tier `{tier}`, but {', '.join(names)}", "--cut UNIT")
    number = names.index(tier)
    begin, end = (sum(len(each.units) for each in placed.tiers[:stop]) for stop in (number, number + 1))
    found = [(units.index(each.after), each) for each in placed.exits]
    own = [EarlyExit(at, exits.read(run / each.weights), each.threshold) for at, each in found if begin <= at < end]
    return Cut(end, codec or placed.codec, tuple(own))
