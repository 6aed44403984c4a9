"""Finds the changes of faulty machines: those that are far larger than the others' and than their own earlier ones.

This is no defence against a worker that lies, which can stay just below the limit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from statistics import median_low
from typing import NamedTuple

_REMEMBERED = 16  # changes of a worker, unless two cycles have more


class Size(NamedTuple):
    """The size of a change.

    Args:
        largest: The magnitude of its largest entry.
        effort: A number to which the change should be proportional, such as the learning rate; 0 if it is unknown.
    """

    largest: float
    effort: float = 0.0

    def allow_for(self, effort: float) -> float:
        """Return the largest entry that this change would have had with a greater effort."""
        if not self.effort:
            return self.largest
        return self.largest * max(1.0, effort / self.effort)


class Outliers:
    """Compares the sizes of the workers' changes.

    Args:
        ratio: The factor by which an outlier exceeds both its worker's usual size and the others'. If only one of
            these is known, the factor is its square.
    """

    def __init__(self, ratio: float) -> None:
        self._ratio = ratio
        self._accepted: dict[int, deque[Size]] = {}
        self._latest: dict[int, Size] = {}
        self._left_out: set[int] = set()  # the workers whose latest change was an outlier

    def forget(self, worker: int) -> None:
        """Drop the history of a worker's process."""
        self._accepted.pop(worker, None)
        self._latest.pop(worker, None)
        self._left_out.discard(worker)

    def find(self, sizes: Mapping[int, Size], floor: float, fragments: int, guess: float = 0.0) -> dict[int, float]:
        """Return the outliers among the changes of a round, each with the usual size; remember the other changes.

        Args:
            floor: The size up to which any change is harmless.
            fragments: The number of changes that cover the model once.
            guess: The usual size if none is known, as for a single worker of a restarted server; 0 for no limit.
        """
        earlier = dict(self._latest)
        self._latest |= sizes
        found = {}
        for worker, size in sizes.items():
            if size.largest > floor and (usual := self._find_exceeded(worker, sizes, fragments, guess)) is not None:
                found[worker] = usual
        for worker in sizes.keys() - found.keys():
            self._remember(worker, sizes[worker], earlier.get(worker, sizes[worker]), fragments)
        self._left_out = self._left_out - sizes.keys() | found.keys()
        return found

    def _remember(self, worker: int, size: Size, previous: Size, fragments: int) -> None:
        accepted = self._accepted.setdefault(worker, deque())
        # The rate may have risen just before the change was sent.
        accepted.append(size._replace(effort=min(size.effort, previous.effort) or size.effort))
        while len(accepted) > max(_REMEMBERED, 2 * fragments):
            accepted.popleft()

    def _find_usual(self, worker: int, effort: float, fragments: int) -> float:
        """Return the largest of a worker's recent changes; 0 until they cover the model."""
        accepted = self._accepted.get(worker, ())
        if len(accepted) < fragments:
            return 0.0
        return max(each.allow_for(effort) for each in accepted)

    def _find_exceeded(self, worker: int, sizes: Mapping[int, Size], fragments: int, guess: float) -> float | None:
        """Return the usual size if a worker's change is far above it."""
        largest, effort = sizes[worker]
        own = self._find_usual(worker, effort, fragments)
        if largest <= self._ratio * own:
            return None
        others = []
        for other in self._latest.keys() - {worker}:
            usual = self._find_usual(other, effort, fragments)
            # A jump that all workers repeat is usual, but one worker's fault does not excuse another's first one.
            if other in self._left_out and other not in sizes and worker not in self._left_out:
                others += [usual] if usual else []
            elif usual or other in sizes:  # otherwise it may not have sent this fragment yet
                others.append(max(usual, self._latest[other].allow_for(effort)))
        theirs = median_low(others) if others else 0.0
        ratio = self._ratio if own and theirs else self._ratio**2
        usual = max(own, theirs) or guess
        return usual if 0 < ratio * usual < largest else None
