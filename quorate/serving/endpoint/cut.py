"""Where a tier splits the model, and the codec for its activations: set by hand, or by the run's `placement.json`."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from quorate.core.errors import DataError, RecipeError
from quorate.serving.placement import exits, plan
from quorate.serving.tiers.tier import EarlyExit
from quorate.training.splitting.inference_units import InferenceUnits


class Cut(NamedTuple):
    """The point at which a tier hands the computation over to the next tier.

    Args:
        first: number of the first unit of the next tier; the number of units if there is nothing left to do.
        codec: name of the codec for the activations; None sends them uncompressed.
        exits: early exits on this tier.
    """

    first: int
    codec: str | None
    exits: tuple[EarlyExit, ...] = ()


def resolve_cut(run: Path, units: InferenceUnits, tier: str, unit: str | None = None, codec: str | None = None) -> Cut:
    """Return the `Cut` at which a tier hands over: at the given unit, or as the run's placement says.

    Args:
        unit: name of the next tier's first unit; None uses the run's placement.
        codec: a codec that overrides the placement's.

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
        raise DataError(f"`{run / plan.FILE}` lists different units than the model has", "make it again: quorate place")
    if tier not in names:
        raise DataError(f"`{run / plan.FILE}` has no tier `{tier}`; its tiers are {', '.join(names)}", "--cut UNIT")
    number = names.index(tier)
    begin, end = (sum(len(each.units) for each in placed.tiers[:stop]) for stop in (number, number + 1))
    found = [(units.index(each.after), each) for each in placed.exits]
    own = [EarlyExit(at, exits.read(run / each.weights), each.threshold) for at, each in found if begin <= at < end]
    return Cut(end, codec or placed.codec, tuple(own))
