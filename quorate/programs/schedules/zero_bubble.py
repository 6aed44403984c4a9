"""ZB1P: gradients of weights, for which no other rank waits, fill the time in which 1F1B is idle.

Rank r computes them r passes later than those of the inputs. So every rank has as many micro-batches in memory as the
first one of 1F1B, where they are at most as many as there are ranks.

Source: Qi, Wan, Huang and Lin, "Zero bubble pipeline parallelism", ICLR 2024, section 2.1: ZB-H1, for which `parts` is
1; with more, the order of passes is that of `interleaved`.
"""

from __future__ import annotations

from quorate.core.errors import RecipeError
from quorate.programs.schedules import Action, Kind, assign_micro_batches
from quorate.programs.schedules.common.rounds import interleaved_pass_order


def zero_bubble(rank: int, ranks: int, micro_batches: int, *, parts: int = 2) -> list[Action]:
    """Return a rank's passes in the order of the zero-bubble schedule, which delays weight gradients into idle time.

    Args:
        parts: number of parts of the model on each rank: on rank r of n these are r, r + n, ... With 1, any number of
            micro-batches is possible, otherwise multiples of n.
    """
    if parts < 1:
        raise RecipeError(
            f"schedule `zero_bubble` needs at least one part of the model on each rank, got parts = {parts}",
            "parts = 2",
        )
    forwards, backwards = interleaved_pass_order("zero_bubble", rank, ranks, micro_batches, parts, "parts = 1")
    warm_up = (parts - 1) * ranks + ranks - 1 - rank
    order = [(Kind.FORWARD, part) for part in forwards[:warm_up]]
    for done, part in enumerate(backwards):
        order += [(Kind.FORWARD, each) for each in forwards[warm_up + done : warm_up + done + 1]]
        order.append((Kind.INPUT_GRADIENT, part))
        if done >= rank:
            order.append((Kind.WEIGHT_GRADIENT, backwards[done - rank]))
    order += [(Kind.WEIGHT_GRADIENT, part) for part in backwards[max(0, len(backwards) - rank) :]]
    return assign_micro_batches(order, micro_batches)
