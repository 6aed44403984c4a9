"""The time of a pipeline's step: by a schedule's formula, or by going through the actions of all ranks."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from quorate.core.errors import RecipeError
from quorate.programs.schedules import Action, Kind, Schedule, Seconds

_Result = tuple[Kind, int, int]
"""An activation (`FORWARD`) or gradient (`INPUT_GRADIENT`), by its part and micro-batch."""


def step_time_function(schedule: Any) -> Seconds:
    """Return a schedule's step time function.

    It is the formula `seconds` in the schedule's module, or else a simulation of its actions.
    """
    function: Any = schedule
    settings = dict[str, Any]()
    while isinstance(function, partial):
        function, settings = function.func, dict(function.keywords) | settings
    formula = getattr(sys.modules.get(getattr(function, "__module__", "")), "seconds", None)
    return partial(_simulate_step_seconds, schedule) if formula is None else partial(formula, **settings)


def _simulate_step_seconds(schedule: Schedule, ranks: int, micro_batches: int, *seconds: float) -> float:
    """Return a schedule's step time by simulating the actions of all ranks."""
    return step_seconds([schedule(rank, ranks, micro_batches) for rank in range(ranks)], *seconds)


def step_seconds(
    actions: Sequence[Sequence[Action]], forward: float, input_gradient: float, weight_gradient: float
) -> float:
    """Return the seconds of a step between equal ranks, if all parts of the model take equally long; see `Seconds`."""
    lasts = {
        Kind.FORWARD: forward,
        Kind.BACKWARD: input_gradient + weight_gradient,
        Kind.INPUT_GRADIENT: input_gradient,
        Kind.WEIGHT_GRADIENT: weight_gradient,
    }
    parts = len({part for its in actions for _, part, _ in its})
    return makespan(actions, lambda action: lasts[action.kind] * len(actions) / parts)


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
