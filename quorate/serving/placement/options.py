"""Candidate placements of a trained model, and the plan that holds the best of them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from quorate.core.tiers import Tier
from quorate.serving.placement import exits, plan
from quorate.serving.placement.exits import ExitHead
from quorate.serving.placement.forecast import Forecast
from quorate.serving.placement.plan import Exit, Objective, Placement, TierUnits


@dataclass(frozen=True)
class Option:
    """One candidate placement of a model: tiers, codec and early exits.

    Args:
        places: the tier of each unit.
        exits: the units after which samples may leave.
        shares: fraction of all samples that leaves at each exit.
        accuracy: accuracy on held-out data that were not used for the choice; None if the model does not predict
            classes.
    """

    places: tuple[int, ...]
    codec: str | None
    forecast: Forecast
    exits: tuple[str, ...] = ()
    threshold: float = 1.0
    shares: tuple[float, ...] = ()
    accuracy: float | None = None

    @property
    def sent(self) -> tuple[int, ...]:
        """The units whose input comes from another tier."""
        return tuple(unit for unit, tier in enumerate(self.places) if tier > (self.places[unit - 1] if unit else 0))


@dataclass(frozen=True)
class Plan:
    """The best placement, and alternatives to compare it with.

    Args:
        alternatives: other placements by name: the whole model on one tier, and the best one without early exits.
        units: names of the model's units.
        heads: the trained classifiers of the early exits, by unit.
    """

    objective: Objective
    tiers: Sequence[Tier]
    units: Sequence[str]
    best: Option
    alternatives: Mapping[str, Option]
    heads: Mapping[str, ExitHead]

    def placement(self) -> Placement:
        """Return the best option as the `Placement` that is stored in `placement.json`."""
        places, best = self.best.places, self.best
        names = [
            tuple(name for name, place in zip(self.units, places, strict=True) if place == tier)
            for tier in range(len(self.tiers))
        ]
        return Placement(
            objective=self.objective,
            tiers=tuple(TierUnits(name=tier.name, units=its) for tier, its in zip(self.tiers, names, strict=True)),
            codec=best.codec if best.sent else None,
            exits=tuple(
                Exit(after=name, threshold=best.threshold, weights=exits.exit_file_name(name)) for name in best.exits
            ),
            seconds=best.forecast.seconds,
        )

    def write(self, run: Path) -> Path:
        """Write `placement.json` and the exits into a run's folder."""
        for name in self.best.exits:
            exits.write(run / exits.exit_file_name(name), self.heads[name])
        return plan.write(run, self.placement())
