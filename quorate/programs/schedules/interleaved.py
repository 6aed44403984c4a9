"""Interleaved 1F1B: each rank holds several parts of the model, which divides the idle time by their number.

Messages between ranks are sent that many times as often. Needs a multiple of the ranks as number of micro-batches.

Source: Narayanan et al., "Efficient large-scale language model training on GPU clusters using Megatron-LM", SC 2021,
section 2.2.2.
"""

from __future__ import annotations

from quorate.core.errors import RecipeError
from quorate.programs.schedules import Action, Kind, assign_micro_batches
from quorate.programs.schedules.common.rounds import interleaved_pass_order


def interleaved(rank: int, ranks: int, micro_batches: int, *, parts: int = 2) -> list[Action]:
    """Return a rank's forward and backward passes in the order of the interleaved 1F1B schedule.

    Args:
        parts: number of parts of the model on each rank, at least 2: on rank r of n these are r, r + n, ...
    """
    if parts < 2:
        raise RecipeError(
            f"schedule `interleaved` needs at least 2 parts of the model on each rank, got parts = {parts}",
            'parts = 2, or name = "one_f_one_b" in [schedule]',
        )
    forwards, backwards = interleaved_pass_order(
        "interleaved", rank, ranks, micro_batches, parts, 'name = "one_f_one_b"'
    )
    warm_up = min((parts - 1) * ranks + 2 * (ranks - 1 - rank), len(forwards))
    order = [(Kind.FORWARD, part) for part in forwards[:warm_up]]
    for forward, backward in zip(forwards[warm_up:], backwards, strict=False):
        order += [(Kind.FORWARD, forward), (Kind.BACKWARD, backward)]
    order += [(Kind.BACKWARD, part) for part in backwards[len(forwards) - warm_up :]]
    return assign_micro_batches(order, micro_batches)
