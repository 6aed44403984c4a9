"""The weights of the workers' changes in a round, when the workers have different speeds.

A change grows with the steps behind it. So if all changes have the same weight, each trained sample counts once, and
the run minimises the mean loss of the samples that were trained on. If each change is divided by its steps, the run
minimises the mean of the workers' losses. Either sum is scaled to the mean length of a change.

Source: Wang, Liu, Liang, Joshi and Poor, "Tackling the objective inconsistency problem in heterogeneous federated
optimization", NeurIPS 2020, section 5 (FedNova).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from quorate.programs.rounds.method import Weighting

# Along a steep direction, few steps get as far as many. The weights then add up, and must stay well below 2.
_LARGEST_SUM = 1.5
_SLOWEST = 1 / 64  # of the fastest worker's speed; the noise of a still slower one is not magnified further


class Effort(NamedTuple):
    """How much a worker trains.

    Args:
        speed: The share of the run's steps that it makes.
        samples: The number of samples of a step; 0 if it is unknown.
        processes: Those whose own steps it averages; they stand for its samples unless all of these are known.
    """

    speed: float = 1.0
    samples: int = 0
    processes: int = 1


def compute_weights(efforts: Mapping[int, Effort], weighting: Weighting, are_rows: bool = False) -> dict[int, float]:
    """Return each worker's weight. It is the same whichever of them are in a round, so a late change counts fully.

    Args:
        are_rows: Whether the samples are those of each worker's data set, which count however fast it is.
    """
    fastest = max(each.speed for each in efforts.values()) or 1.0
    speeds = {worker: max(each.speed / fastest, _SLOWEST) for worker, each in efforts.items()}
    counts = dict.fromkeys(efforts, 1.0)
    if weighting == "samples":
        knows_batches = all(each.samples for each in efforts.values())
        batches = {worker: each.samples if knows_batches else each.processes for worker, each in efforts.items()}
        counts = {worker: batches[worker] * (1 if are_rows else speeds[worker]) for worker in efforts}
    total = sum(counts.values())
    length = sum(counts[worker] * speeds[worker] for worker in efforts) / total
    weights = {worker: counts[worker] / total * length / speeds[worker] for worker in efforts}
    excess = max(1.0, sum(weights.values()) / _LARGEST_SUM)
    return {worker: each / excess for worker, each in weights.items()}
