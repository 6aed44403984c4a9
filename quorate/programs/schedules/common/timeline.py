"""The time of a pipeline's step, by going through the actions of all ranks."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from quorate.core.errors import RecipeError
from quorate.programs.schedules import Action, Kind

_Result = tuple[Kind, int, int]
"""An activation (`FORWARD`) or gradient (`INPUT_GRADIENT`), by its part and micro-batch."""


def makespan(actions: Sequence[Sequence[Action]], lasts: Callable[[Action], float]) -> float:
    """Return the seconds from the start until all ranks are done, if messages take no time.

    Args:
        actions: the actions of each rank, in order.
        lasts: function that returns the seconds of an action, which may differ between parts.

    Raises:
        RecipeError: if there is a deadlock.
    """
    final = max(part for its in actions for _, part, _ in its)
    ready, clocks, places = dict[_Result, float](), [0.0] * len(actions), [0] * len(actions)
    progress = True
    while progress:
        progress = False
        for rank, its in enumerate(actions):
            while places[rank] < len(its):
                action = its[places[rank]]
                needed = _dependency(action, final)
                if needed is not None and needed not in ready:
                    break
                clocks[rank] = max(clocks[rank], ready[needed] if needed else 0.0) + lasts(action)
                if action.kind != Kind.WEIGHT_GRADIENT:
                    result = Kind.FORWARD if action.kind == Kind.FORWARD else Kind.INPUT_GRADIENT
                    ready[result, action.part, action.micro_batch] = clocks[rank]
                places[rank] += 1
                progress = True
    for rank, its in enumerate(actions):
        if places[rank] < len(its):
            kind, part, micro_batch = its[places[rank]]
            raise RecipeError(
                f"deadlock: rank {rank} can never compute `{kind}` of part {part} for micro-batch {micro_batch}",
                "let each rank compute first what others wait for",
            )
    return max(clocks)


def _dependency(action: Action, final: int) -> _Result | None:
    """Return the result that an action must wait for; None for a forward pass of the first part."""
    kind, part, micro_batch = action
    if kind == Kind.FORWARD:
        return (Kind.FORWARD, part - 1, micro_batch) if part else None
    if kind == Kind.WEIGHT_GRADIENT:
        return Kind.INPUT_GRADIENT, part, micro_batch
    return (Kind.FORWARD, part, micro_batch) if part == final else (Kind.INPUT_GRADIENT, part + 1, micro_batch)
