"""Validation of a schedule before a run, so that no rank waits forever; users may write their own schedules."""

from __future__ import annotations

from collections import defaultdict
from operator import index

from quorate.core.errors import QuorateError, RecipeError
from quorate.core.registry import short
from quorate.exchange.aggregators import aggregator_name
from quorate.programs.schedules import Action, Kind, Schedule
from quorate.programs.schedules.common.timeline import makespan

_PASSES = {
    "forward pass": (Kind.FORWARD,),
    "gradient of the inputs": (Kind.BACKWARD, Kind.INPUT_GRADIENT),
    "gradient of the weights": (Kind.BACKWARD, Kind.WEIGHT_GRADIENT),
}
_PARTS = "number the parts from 0 in the model's order, each on one rank"


def validate_schedule(schedule: Schedule, ranks: int, micro_batches: int) -> list[list[Action]]:
    """Run a schedule for all ranks, validate the result, and return each rank's actions.

    Raises:
        RecipeError: if the schedule fails, omits or repeats a computation, changes the order of micro-batches, gives a
            part to several ranks, or has a deadlock.
    """
    where = f"schedule `{aggregator_name(schedule)}` for {ranks} ranks and {micro_batches} micro-batches"
    if micro_batches < 1:
        raise RecipeError(f"a step needs at least one micro-batch, got {micro_batches}", f"micro_batches = {ranks}")
    try:
        actions = [
            [
                Action(Kind(kind), index(part), index(number))
                for kind, part, number in schedule(rank, ranks, micro_batches)
            ]
            for rank in range(ranks)
        ]
    except QuorateError:
        raise
    except Exception as error:
        raise RecipeError(
            f"{where} failed: {short(error)}", "return a list of `Action(kind, part, micro_batch)`"
        ) from error
    ranks_of = defaultdict[int, set[int]](set)
    for rank, its in enumerate(actions):
        if not its:
            raise RecipeError(f"{where}: rank {rank} computes nothing", "give each rank a part of the model")
        for action in its:
            ranks_of[action.part].add(rank)
    for expected, part in enumerate(sorted(ranks_of)):
        if part != expected:
            raise RecipeError(f"{where}: there is a part {part} of the model, but no part {expected}", _PARTS)
        if len(ranks_of[part]) > 1:
            ranks_named = " and ".join(map(str, sorted(ranks_of[part])[:2]))
            raise RecipeError(f"{where}: part {part} of the model is on ranks {ranks_named}", _PARTS)
        _require_each_once(where, part, actions[min(ranks_of[part])], micro_batches)
    try:
        makespan(actions, lambda action: 0.0)
    except RecipeError as error:
        raise RecipeError(f"{where}: {error.problem}", error.hint) from None
    return actions


def _require_each_once(where: str, part: int, actions: list[Action], micro_batches: int) -> None:
    """Raise unless each pass of a part is computed exactly once for each micro-batch, in order."""
    for name, kinds in _PASSES.items():
        numbers = [each.micro_batch for each in actions if each.part == part and each.kind in kinds]
        if numbers != list(range(micro_batches)):
            text = ", ".join(map(str, numbers[:8])) + (", ..." if len(numbers) > 8 else "")
            raise RecipeError(
                f"{where}: the {name} of part {part} is computed for the micro-batches [{text}]",
                f"compute it once for each of 0 .. {micro_batches - 1}, in this order",
            )
