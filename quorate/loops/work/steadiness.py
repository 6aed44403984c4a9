"""Watches every divided step for a sign that a gradient depends on the batches before it.

A repeat gets the batch and the outputs of its neighbour. If its loss differs all the same, it depends on the index,
which is harmless, or on earlier batches, of which this worker has seen others than one machine. Only a comparison
between the workers tells these apart. That takes a whole step, so it is made only when the losses give a reason.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from math import isclose, isfinite
from typing import NamedTuple

from torch import Tensor

_SAME_LOSS = 1e-5  # a GPU may sum in another order
_STEPS_FOR_EACH_PART = 64  # between regular comparisons, which thus take at most 1/64 of the time


class Changes(NamedTuple):
    """How often the loss has changed within a step, although the batch has not.

    Args:
        by_loading: Those among them that come from a script which loads its next batch ahead.
    """

    total: int = 0
    by_loading: int = 0

    @property
    def are_steady(self) -> bool:
        """Whether one batch has always given one loss."""
        return self.total == self.by_loading


@dataclass
class _Iteration:
    losses: list[Tensor] = field(default_factory=list)
    has_other_inputs: bool = False


def _have_same_losses(first: _Iteration, second: _Iteration) -> bool:
    """Compare the backward passes that both have; a penalty may have its own in some iterations."""
    pairs = [(float(one), float(other)) for one, other in zip(first.losses, second.losses, strict=False)]
    if not pairs:
        return not first.losses and not second.losses
    return all(isclose(*each, rel_tol=_SAME_LOSS) for each in pairs if any(map(isfinite, each)))


class SpanLosses:
    """The losses of one step, by its spans."""

    def __init__(self) -> None:
        self._spans: list[list[_Iteration]] = []
        self._present: _Iteration | None = None

    def begin_iteration(self, begins_span: bool) -> None:
        """Note an iteration that has a micro-batch."""
        if begins_span or not self._spans:
            self._spans.append([])
        self._present = _Iteration()
        self._spans[-1].append(self._present)

    def note_losses(self, losses: Sequence[Tensor]) -> None:
        """Note those of a call of `backward()`. They are read at the end of the step, since that waits for a GPU."""
        if self._present is not None:
            self._present.losses += [each.detach().real.sum() for each in losses]

    def end_iteration(self, has_other_inputs: bool) -> None:
        """End it; `has_other_inputs`: a module has got other inputs than in the iteration before."""
        if self._present is not None:
            self._present.has_other_inputs = has_other_inputs
        self._present = None

    def count_changes(self) -> Changes:
        """End the step."""
        total = 0
        by_loading = 0
        for span in self._spans:
            for place in range(1, len(span)):
                if not _have_same_losses(span[place - 1], span[place]):
                    total += 1
                    # Such a script still has the last span's batch in the first iteration.
                    by_loading += place == 1 and span[1].has_other_inputs and len(span) > 2
        self._spans = []
        return Changes(total, by_loading)


class Doubt:
    """Decides when this worker asks the others for another comparison."""

    def __init__(self) -> None:
        self._explained = 0  # the most changes that a step has had up to the last comparison
        self._most = 0  # the same since then
        self._steps = 0

    def note_comparison(self, changes: int) -> None:
        """Note a comparison, and the most changes that a worker has had in its step."""
        self._explained = max(self._explained, self._most, changes)
        self._most = 0
        self._steps = 0

    def end_step(self, changes: int, parts: int) -> bool:
        """Return whether a comparison is due: at once for more changes than before, and now and then for as many."""
        self._most = max(self._most, changes)
        self._steps += 1
        return self._most > self._explained or (self._most > 0 and self._steps >= _STEPS_FOR_EACH_PART * parts)
