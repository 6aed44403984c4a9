"""The costs of a task's units, as cuts need them."""

from __future__ import annotations

from collections.abc import Mapping

from quorate.programs.cuts import UnitCosts
from quorate.training.splitting.activations import activation_bytes
from quorate.training.splitting.divided_training import DividedTraining


def unit_costs(training: DividedTraining, work: Mapping[str, float] | None = None) -> list[UnitCosts]:
    """Return the costs of all units, in the model's order.

    Args:
        work: the work of each unit for one sample, in any consistent unit; None: its number of multiplications.
    """
    work = training.costs if work is None else work
    return [
        UnitCosts(
            name,
            work[name],
            training.layout_of([name]).numel,
            activation_bytes(like),
            training.saved_bytes[name],
        )
        for name, like in zip(training.units, training.outputs_like(1), strict=True)
    ]
