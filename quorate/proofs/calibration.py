"""Calibration of the tolerance for verification in another determinism class, where rounding errors differ.

Rounding errors grow from step to step, fastest at the beginning and with a high learning rate. So segments must be
short: the tolerance has to be far below 1, at which any end state would be accepted.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import hypot
from typing import Literal

from pydantic import Field

from quorate.core.errors import DataError
from quorate.proofs.claim import Document, Job
from quorate.proofs.determinism import torch_threads
from quorate.proofs.procedure import Procedure, bind_replay, group_weights, make_job
from quorate.proofs.rounding import divide, run_probes
from quorate.proofs.state import REST, WEIGHTS, distance, norm
from quorate.proofs.verification import Tolerance, relative_distances

_MARGIN = 3.0  # times the largest measured distance
MIN_TOLERANCE = 0.05
"""The smallest tolerance.

Most honest segments have a relative distance of a millionth, but one in twenty a thousand times as much: where a ReLU's
input is 0 up to rounding, it is active on one machine and not on another. A few segments don't show that.
So that a forger can't use this room, `verify` also measures the effect of rounding; see `quorate.proofs.rounding`.
"""
MAX_TOLERANCE = 0.5
"""The tolerance at or above which a proof is nearly worthless."""
_MAX_BY_PROBES = 0.4  # probes exaggerate rounding errors, so that they alone never make a tolerance worthless


class Calibration(Document):
    """The result of a calibration.

    Args:
        format: version of the file format.
        weights, rest: the tolerance, at least 0.05; see `Tolerance`.
        apart: the largest relative distance between two honest results of the same segment.
        reference: the distance between training runs with different seeds, relative to how far the weights have moved.
        parts: number of segments that were computed.
        every: steps per segment.
        threads: the numbers of threads that were compared.
    """

    format: Literal[1] = 1
    weights: float = Field(ge=0)
    rest: float = Field(ge=0)
    apart: float = Field(ge=0)
    reference: float = Field(ge=0)
    parts: int = Field(ge=1)
    every: int = Field(ge=1)
    threads: list[int] = Field(min_length=2)

    @property
    def tolerance(self) -> Tolerance:
        """The tolerance for `verify`.

        Raises:
            DataError: if it is so large that a proof would be nearly worthless.
        """
        if max(self.weights, self.rest) >= MAX_TOLERANCE:
            raise DataError(
                f"after {self.every} steps, the relative distance of honest training runs is up to {self.apart:.2g} for"
                f" weights and {self.rest / _MARGIN:.2g} for optimizer state, so that a comparison would prove next to"
                " nothing",
                "take checkpoints more often, e.g. every 4 steps, or verify on a machine like the worker's",
            )
        return Tolerance(self.weights, self.rest)


def calibrate(
    procedure: Procedure,
    every: int,
    segments: int = 4,
    thread_counts: Sequence[int] = (1, 2),
    on_segment: Callable[[int, float], None] = lambda segment, distance: None,
) -> Calibration:
    """Calibrate the verification tolerance by replaying the first segments with different numbers of threads.

    Each replay starts from the same state. Threads have no effect on small models, so the segments are also replayed
    from weights whose last bits are perturbed.

    Args:
        every: steps per segment.
        segments: number of segments.
        thread_counts: numbers of threads; the others are compared with the first.
        on_segment: called with each segment's number and the relative distance between its results.
    """
    job = make_job(procedure, "", every)
    segments = min(segments, job.checkpoints - 1)
    state = initial = procedure.begin(job.rand)
    max_weights, max_rest, length = 0.0, 0.0, 0.0
    probed = dict.fromkeys((WEIGHTS, REST), 0.0)
    for number in range(segments):
        ends = []
        for count in thread_counts:
            with torch_threads(count):
                ends.append(
                    procedure.replay(
                        state, job.checkpoint_step(number), job.checkpoint_step(number + 1), job.rand, every
                    )
                )
        start, mine, *others = (group_weights(procedure, each) for each in (state, *ends))
        weights, rest = zip(*(relative_distances(start, mine, end) for end in others), strict=True)
        max_weights, max_rest = max(max_weights, *weights), max(max_rest, *rest)
        on_segment(number, max(weights))
        lengths = {WEIGHTS: distance(mine, start, WEIGHTS), REST: norm(mine, REST)}
        replay, steps = (
            bind_replay(procedure, job, number, state),
            job.checkpoint_step(number + 1) - job.checkpoint_step(number),
        )
        with torch_threads(thread_counts[0]):
            effects = next(run_probes(start, mine, replay, steps, job.rand.fold("rounding", number)), {})
        for group, whole in lengths.items():
            effect = hypot(*(each for name, each in effects.items() if name.startswith(group)))
            probed[group] = max(probed[group], min(_MARGIN * divide(effect, whole), _MAX_BY_PROBES))
        state = ends[0]
        length = distance(mine, group_weights(procedure, initial), WEIGHTS)
    other_seed = Job.model_validate(job.model_dump() | {"nonce": "00"}).rand
    with torch_threads(thread_counts[0]):
        end = procedure.replay(procedure.begin(other_seed), 0, job.checkpoint_step(segments), other_seed, every)
    return Calibration(
        weights=max(MIN_TOLERANCE, _MARGIN * max_weights, probed[WEIGHTS]),
        rest=max(MIN_TOLERANCE, _MARGIN * max_rest, probed[REST]),
        apart=max_weights,
        reference=distance(mine, group_weights(procedure, end), WEIGHTS) / length if length else 0.0,
        parts=segments,
        every=every,
        threads=list(thread_counts),
    )
