"""Parts with the least time of a step on machines of unequal speed, link and memory, which [cluster] describes.

On equal machines, whose links and memory don't limit them, these are the parts of `equal`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from itertools import pairwise
from math import inf
from typing import Literal

import torch
from torch import Tensor

from quorate.core import units as quantities
from quorate.programs.cuts import Machine, Machines, Pipeline, TooLargeError, UnitCosts, require_enough
from quorate.programs.cuts.common.division import division_times, minimise_slowest_part, minimise_step_time, range_sums

Measure = Literal["multiplications", "measured"]


def balanced(
    units: Sequence[UnitCosts],
    holders: Sequence[int],
    *,
    costs: Measure = "multiplications",
    machines: Machines | None = None,
) -> list[int]:
    """Cut the model to minimise the step time on the given machines, and return the number of units in each part.

    Args:
        costs: how the units' work is estimated: "multiplications", by counting them; "measured", by timing the first
            machine once before a run on real processes.
        machines: the stages' machines; None for equal ones.

    Raises:
        TooLargeError: if the model does not fit into the machines' memory.
    """
    require_enough(units, len(holders))
    stages = max(holders) + 1
    pipeline = machines(stages) if machines else Pipeline((Machine(),) * stages, 1)
    ends = _best_ends(tuple(units), tuple(holders), pipeline)
    if ends is None:
        raise _too_large_error(units, pipeline)
    return [end - start for start, end in pairwise([0, *ends])]


balanced.given = frozenset({"machines"})  # type: ignore[attr-defined]  # no setting of recipes


@lru_cache(maxsize=16)  # all ranks of a simulation ask for the same
def _best_ends(units: tuple[UnitCosts, ...], holders: tuple[int, ...], pipeline: Pipeline) -> tuple[int, ...] | None:
    """Return the parts' end indices with the least step time, preferring even compute.

    The result is None if the model doesn't fit.
    """
    computing, sending = part_times(units, holders, pipeline)
    times, passing = torch.maximum(computing, sending), computing + sending
    ends = minimise_step_time(times, passing, pipeline.micro_batches)
    if ends is None:
        return None
    slowest = max(division_times(times, ends))
    even = minimise_slowest_part(
        computing.masked_fill(times > slowest, inf)
    )  # if links decide, several cuts are equally good
    assert even is not None
    return tuple(
        even if sum(division_times(passing, even)) <= sum(division_times(passing, ends)) * (1 + 1e-9) else ends
    )


def part_times(units: Sequence[UnitCosts], holders: Sequence[int], pipeline: Pipeline) -> tuple[Tensor, Tensor]:
    """Return the compute times and the send times of every possible part on its machine, as `division` needs them.

    A machine computes while it sends and receives. If it holds several parts, each gets an equal share of its memory.
    """
    machines, several = pipeline.machines, len(holders) // len(pipeline.machines)
    work, parameters = (
        range_sums([max(unit.work, 1e-9) for unit in units]),
        range_sums([unit.parameters for unit in units]),
    )
    keeps, total = range_sums([unit.keeps for unit in units]), sum(max(unit.work, 1e-9) for unit in units)
    sends, fastest = (
        torch.tensor([0.0, *(unit.sends for unit in units)], dtype=torch.float64),
        min(_positive_seconds(each) for each in machines),
    )
    computing, sending = list[Tensor](), list[Tensor]()
    for part, holder in enumerate(holders):
        machine = machines[holder]
        # In units of the fastest machine's time for a multiplication, so that equal machines have exact numbers.
        taken = work * (_positive_seconds(machine) / fastest)
        enters = sends if part and holders[part - 1] != holder else torch.zeros(1)
        leaves = sends if part + 1 < len(holders) and holders[part + 1] != holder else torch.zeros(1)
        if machine.memory < inf:
            needed = machine.state * parameters + machine.held * keeps
            taken = taken.masked_fill(needed > machine.memory / several, inf)
        computing.append(taken)
        sending.append(((enters[:, None] + leaves[None, :]) / machine.rate / fastest * total).expand(work.shape))
    return torch.stack(computing), torch.stack(sending)


def _positive_seconds(machine: Machine) -> float:
    """Return a machine's time per sample, clamped above 0 so that it can be divided by."""
    return max(machine.seconds, 1e-12)  # of a simulation in which computing takes no time


def _too_large_error(units: Sequence[UnitCosts], pipeline: Pipeline) -> TooLargeError:
    """Build the error that compares the model's estimated memory with that of the machines."""
    needed = sum(machine.state for machine in pipeline.machines) / len(pipeline.machines)
    needed *= sum(unit.parameters for unit in units)
    held = sum(machine.held for machine in pipeline.machines) / len(pipeline.machines)
    needed += held * sum(unit.keeps for unit in units)
    has = sum(machine.memory for machine in pipeline.machines)
    return TooLargeError(
        f"the model can't be divided among {len(pipeline.machines)} stages: it takes about {quantities.size(needed)},"
        f" and the machines have {quantities.size(has)} of memory",
        "more stages, or more micro-batches",
    )
