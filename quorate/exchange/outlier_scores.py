"""Outlier scores: how far each worker's update is from the aggregate, to find workers that are worth a look.

The score of a worker is the distance of its update from the aggregate, over the median of all distances: about 1 for
updates that are like the others, large for outliers, infinite for updates that hold NaN or infinity. A high score is no
proof: honest workers with rare data have high ones, too, and a small forgery has a low one.

Keys:
    step: number of steps done.
    scores: each worker's score, by its rank; null for infinity.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from quorate.core.jsonl import Metrics, read_lines, write_lines
from quorate.core.prng import StepContext


@dataclass(frozen=True)
class OutlierScores:
    """The outlier scores of the workers whose updates were aggregated.

    Args:
        at: the step context; its rank is that of the aggregating worker.
        ranks: the workers that the updates were from.
        compute: a function that returns each worker's score, at least 0; it is called lazily, as it reads all updates.
        peer_to_peer: whether each worker aggregates what it receives; otherwise all have the same aggregate.
    """

    at: StepContext
    ranks: tuple[int, ...]
    compute: Callable[[], tuple[float, ...]]
    peer_to_peer: bool = False

    @cached_property
    def scores(self) -> tuple[float, ...]:
        """The outlier score of each worker in `ranks`."""
        return self.compute()

    def with_global_ranks(self, ranks: Sequence[int]) -> OutlierScores:
        """Return the scores with a group's local ranks replaced by the members' global ranks."""
        return replace(self, ranks=tuple(ranks[rank] for rank in self.ranks))


def verdict(at: StepContext, out: Collection[int], convicted: Collection[int]) -> OutlierScores:
    """Build outlier scores for faulty workers that are known with certainty: infinity for them, 1 for all others.

    Args:
        out: ranks that no longer take part.
        convicted: ranks that were identified as faulty in this step.
    """
    ranks = tuple(rank for rank in range(at.size) if rank not in out)
    return OutlierScores(at, ranks, lambda: tuple(math.inf if rank in convicted else 1.0 for rank in ranks))


def scores(updates: Tensor, combined: Tensor) -> tuple[float, ...]:
    """Return each update's outlier score: its distance from the aggregate, divided by the median distance."""
    return scores_from_distances([float(torch.linalg.vector_norm((each - combined).double())) for each in updates])


def scores_from_distances(distances: Sequence[float]) -> tuple[float, ...]:
    """Convert distances from the aggregate to outlier scores, by dividing them by their median."""
    finite = sorted(each for each in distances if math.isfinite(each))
    median = finite[len(finite) // 2] if finite else 0.0
    return tuple(
        math.inf if not math.isfinite(each) else each / median if median > 0 else float(each > 0) for each in distances
    )


class OutlierLog:
    """Writes each worker's highest outlier score to `suspects.jsonl`, at a fixed interval of steps.

    In peer-to-peer training, workers need not be in the same step, so a step's scores are kept until it is `done`.

    Args:
        folder: the run folder.
        writer: the rank of this process; a simulation has one process, of rank 0. Other ranks write only the scores
            that they have computed themselves, into their own files; `merge` joins them when the run has ended.
        every: steps between two lines.
        after: the step from which a run resumes.
    """

    def __init__(self, folder: Path, writer: int, every: int, after: int) -> None:
        self._path = folder / (f"suspects-{writer}.jsonl" if writer else "suspects.jsonl")
        self._writer, self._every, self._after = writer, every, after
        self._file: Metrics | None = None
        self._scores: dict[int, dict[int, float]] = {}

    def add(self, scores: OutlierScores) -> None:
        """Buffer a step's scores if that step is due to be written."""
        step, at = scores.at.step + 1, scores.at
        if step % self._every or (self._writer and not scores.peer_to_peer and at.rank == self._writer):
            return
        _keep_highest(self._scores.setdefault(step, {}), dict(zip(scores.ranks, scores.scores, strict=True)))

    def done(self, step: float) -> None:
        """Write the scores of all steps up to this one, which all workers of this process have completed."""
        for each in sorted(each for each in self._scores if each <= step):
            if self._file is None:
                self._file = Metrics(self._path, None, self._after)
            self._file.write(_format_line(each, self._scores.pop(each)))

    def close(self) -> None:
        """Write the remaining scores, and close the file."""
        self.done(math.inf)
        if self._file is not None:
            self._file.close()


def merge(folder: Path) -> None:
    """Merge the per-process score files into `suspects.jsonl`, keeping each worker's highest score per step."""
    parts = sorted(folder.glob("suspects-*.jsonl"))
    if not parts:
        return
    whole: dict[int, dict[int, float]] = {}
    for path in (folder / "suspects.jsonl", *parts):
        for line in read_lines(path):
            read = {int(rank): math.inf if score is None else score for rank, score in line["scores"].items()}
            _keep_highest(whole.setdefault(line["step"], {}), read)
    write_lines(folder / "suspects.jsonl", (_format_line(step, whole[step]) for step in sorted(whole)))
    for path in parts:
        path.unlink()


def _keep_highest(scores: dict[int, float], more: Mapping[int, float]) -> None:
    """Merge `more` into `scores` in place, keeping the higher score for each rank."""
    for rank, score in more.items():
        scores[rank] = max(score, scores.get(rank, 0.0))


def _format_line(step: int, scores: Mapping[int, float]) -> dict[str, Any]:
    """Build a step's line of `suspects.jsonl`: rounded scores by rank, with null for infinity."""
    rounded = {str(rank): None if math.isinf(scores[rank]) else round(scores[rank], 4) for rank in sorted(scores)}
    return {"step": step, "scores": rounded}
