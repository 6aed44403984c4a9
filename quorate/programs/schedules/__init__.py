"""Pipeline schedules: the order in which each rank of a pipeline computes its parts of the model for the micro-batches.

A schedule is a function in a file of its name, `(rank, ranks, micro_batches, *, ...) -> [Action]`. The parts of the
model are numbered in its order, over all ranks. A part waits for activations of the previous one and for gradients of
the next one, and its rank computes nothing else meanwhile. Results are sent at once, without waiting for the receiver.

Actions of one kind take the micro-batches of a part in their order. So messages between two parts arrive in the order
in which they are used, and all schedules sum gradients in the same order, to the same bits.

`common.timeline` finds the time of a step from the actions. `common.checks.validate_schedule` refuses schedules that
can't work.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from enum import StrEnum
from typing import NamedTuple, Protocol


class Kind(StrEnum):
    """What is computed for a micro-batch; `BACKWARD` is both kinds of gradients at once."""

    FORWARD = "forward"
    BACKWARD = "backward"
    INPUT_GRADIENT = "input_gradient"
    WEIGHT_GRADIENT = "weight_gradient"


class Action(NamedTuple):
    """A computation of one part of the model for one micro-batch.

    Args:
        part: the part's number in the model's order, counted from 0.
        micro_batch: the micro-batch's number in the step, counted from 0.
    """

    kind: Kind
    part: int
    micro_batch: int


class Schedule(Protocol):
    """The order of a rank's computations in a step."""

    def __call__(self, rank: int, ranks: int, micro_batches: int, /) -> Sequence[Action]:
        """Return the actions of a rank.

        Raises:
            RecipeError: if the schedule can't divide this number of micro-batches among the ranks.
        """


def parts_by_rank(schedule: Schedule, ranks: int, micro_batches: int | None = None) -> list[tuple[int, ...]]:
    """Return the parts of the model that each rank holds, in the model's order.

    Args:
        micro_batches: a number that the schedule accepts, on which the parts don't depend; None: as many as ranks.
    """
    return [
        tuple(sorted({part for _, part, _ in schedule(rank, ranks, micro_batches or ranks)})) for rank in range(ranks)
    ]


def assign_micro_batches(order: Iterable[tuple[Kind, int]], micro_batches: int) -> list[Action]:
    """Turn a sequence of (kind, part) into actions: the n-th occurrence of a pair gets micro-batch n.

    Occurrences beyond the number of micro-batches are dropped.
    """
    taken, actions = Counter[tuple[Kind, int]](), list[Action]()
    for each in order:
        if taken[each] < micro_batches:
            actions.append(Action(*each, taken[each]))
        taken[each] += 1
    return actions
