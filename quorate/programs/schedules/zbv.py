"""ZB-V: each rank holds two parts of the model, so that the data's path through the ranks is a V; almost never idle.

The first rank has the first and the last part, the last rank the two in the middle. If all passes take equally long, a
rank is idle only until the first micro-batch reaches it: not at all in further steps, unless ranks wait for each other
between steps. Every rank has at most as many micro-batches in memory as there are ranks.

Sources: Qi, Wan, Huang and Lin, "Zero bubble pipeline parallelism", arXiv 2401.10241, section 6; Qi, Wan, Amar and Lin,
"Pipeline parallelism with controllable memory", NeurIPS 2024, where it is V-ZB.
"""

from __future__ import annotations

from quorate.programs.schedules import Action, Kind, assign_micro_batches


def zbv(rank: int, ranks: int, micro_batches: int) -> list[Action]:
    """Return the ZB-V actions of a rank, which holds the parts `rank` and `2 * ranks - 1 - rank`.

    The order is built for at least 2 * ranks - 1 micro-batches; with fewer, the surplus actions are dropped.
    """
    after = ranks - rank  # this rank and those between it and the turn of the V
    (forward, inputs, weights), (forward_2, inputs_2, weights_2) = (
        [(kind, part) for kind in (Kind.FORWARD, Kind.INPUT_GRADIENT, Kind.WEIGHT_GRADIENT)]
        for part in (rank, 2 * ranks - 1 - rank)
    )
    first, second = [forward, inputs, weights], [forward_2, inputs_2, weights_2]
    warm_up = [forward] * (2 * after - 1) + [forward_2, forward] * rank + second * after
    steady = (first + second) * (max(micro_batches, 2 * ranks - 1) - ranks - after + 1)
    last_forwards = [inputs, weights, *second] * (after - 1)
    cool_down = [inputs, inputs_2] * rank + [inputs, weights] * after + [weights_2] * rank + [weights] * rank
    return assign_micro_batches(warm_up + steady + last_forwards + cool_down, micro_batches)
