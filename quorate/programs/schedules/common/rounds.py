"""The order of a rank's passes if it holds several parts of the model, at equal distances: rounds of micro-batches.

In a round, as many micro-batches as there are ranks pass one part after the other. So a rank continues with its next
part just when the first of them has been through all other ranks.

Source: Narayanan et al., "Efficient large-scale language model training on GPU clusters using Megatron-LM", SC 2021,
section 2.2.2.
"""

from __future__ import annotations

from quorate.core.errors import RecipeError


def interleaved_pass_order(
    name: str, rank: int, ranks: int, micro_batches: int, parts: int, instead: str
) -> tuple[list[int], list[int]]:
    """Return the order of parts in a rank's forward passes, and that in its backward passes.

    Args:
        name: the schedule's name, for error messages.
        parts: number of parts that each rank holds: `rank`, `rank + ranks`, ...
        instead: a setting with which any number of micro-batches is possible, for errors.

    Raises:
        RecipeError: if a rank holds several parts, and the last round would not be full.
    """
    if parts == 1:
        return [rank] * micro_batches, [rank] * micro_batches
    if micro_batches % ranks:
        nearest = max(1, round(micro_batches / ranks)) * ranks
        raise RecipeError(
            f"schedule `{name}` on {ranks} ranks needs a multiple of {ranks} micro-batches, got {micro_batches}",
            f"micro_batches = {nearest} in [program], or {instead} in [schedule]",
        )
    one_round = [part for part in range(rank, parts * ranks, ranks) for _ in range(ranks)]
    rounds = micro_batches // ranks
    return one_round * rounds, one_round[::-1] * rounds
