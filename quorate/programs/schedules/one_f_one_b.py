"""1F1B: forward and backward passes alternate; as fast as GPipe, with at most as many micro-batches in memory as ranks.

Source: Narayanan et al., "Memory-efficient pipeline-parallel DNN training", ICML 2021: PipeDream-Flush.
"""

from __future__ import annotations

from quorate.programs.schedules import Action, Kind, assign_micro_batches


def one_f_one_b(rank: int, ranks: int, micro_batches: int) -> list[Action]:
    """Return the passes of a rank, which holds one part of the model, in the order of the 1F1B schedule."""
    forward, backward = (Kind.FORWARD, rank), (Kind.BACKWARD, rank)
    warm_up = min(ranks - 1 - rank, micro_batches)
    steady = [forward, backward] * (micro_batches - warm_up)
    return assign_micro_batches([forward] * warm_up + steady + [backward] * warm_up, micro_batches)
