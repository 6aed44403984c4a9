"""The order of unequal machines in a pipeline, by dynamic programming over the sets of machines that come first."""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

import torch
from torch import Tensor

from quorate.programs.cuts import Pipeline, UnitCosts
from quorate.programs.cuts.balanced import part_times

_MOST_SETS = 2048  # of machines: those of 12 different ones, of which the first is fixed


def best_order(units: Sequence[UnitCosts], pipeline: Pipeline) -> list[int] | None:
    """Return the order of machines that minimises the slowest stage's time; the first machine stays first.

    Args:
        pipeline: the machines, by the stages that they hold now; each stage has one part.

    Returns:
        The machine number for each stage; None if no order fits into memory, or there are too many different machines
        to search.
    """
    machines = pipeline.machines
    kinds = [machine._replace(held=0.0) for machine in machines]
    times = []
    for machine in machines:  # in each stage
        alike = tuple(machine._replace(held=at.held) for at in machines)
        computing, sending = part_times(units, range(len(machines)), Pipeline(alike, 1))
        times.append(torch.maximum(computing, sending) * machine.seconds)
    # By the machines of the first stages: the least time of the slowest for the first n units, (n + 1,).
    rows = {frozenset([0]): times[0][0][0]}
    choices = list[dict[frozenset[int], tuple[Tensor, Tensor]]]()  # the last machine, and the units before it
    for stage in range(1, len(machines)):
        further, chosen = dict[frozenset[int], Tensor](), dict[frozenset[int], tuple[Tensor, Tensor]]()
        for used, row in rows.items():
            free = {kinds[number]: number for number in reversed(range(len(machines))) if number not in used}
            for number in free.values():  # the first of equal machines
                least, start = torch.maximum(row[:, None], times[number][stage]).min(0)
                key, last = used | {number}, torch.full_like(start, number)
                if key in further:
                    worse = further[key] <= least
                    least = torch.minimum(further[key], least)
                    last, start = (
                        torch.where(worse, old, new) for old, new in zip(chosen[key], (last, start), strict=True)
                    )
                further[key], chosen[key] = least, (last, start)
        if len(further) > _MOST_SETS:
            return None
        rows = further
        choices.append(chosen)
    used, end = frozenset(range(len(machines))), len(units)
    if rows[used][end] == inf:
        return None
    order = list[int]()
    for chosen in reversed(choices):
        machines_at, starts = chosen[used]
        order.insert(0, int(machines_at[end]))
        used, end = used - {order[0]}, int(starts[end])
    return [0, *order]
