"""GPipe: all forward passes, then all backward passes; every rank keeps the activations of all micro-batches.

Source: Huang et al., "GPipe: efficient training of giant neural networks using pipeline parallelism", NeurIPS 2019;
here without recomputed activations.
"""

from __future__ import annotations

from quorate.programs.schedules import Action, Kind, assign_micro_batches


def gpipe(rank: int, ranks: int, micro_batches: int) -> list[Action]:
    """Return the actions of a rank, which holds one part of the model."""
    forwards, backwards = [(Kind.FORWARD, rank)], [(Kind.BACKWARD, rank)]
    return assign_micro_batches(forwards * micro_batches + backwards * micro_batches, micro_batches)
