"""A worker that trains on while its changes are being averaged, by any transport."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Protocol

from quorate.core.errors import RecipeError


class Averager(Protocol):
    """Averages the workers' changes of a fragment of the model, and merges the result into this worker's parameters.

    All steps are numbers of steps done.
    """

    def send(self, fragment: int, step: int) -> None:
        """Start the round of a fragment that is not in transit."""

    async def receive(self, fragment: int, sent: int, step: int) -> None:
        """Wait for the round that began after `sent` steps, and merge its result after `step` steps."""

    async def finish(self, step: int, in_transit: Collection[int]) -> None:
        """Give all workers the same parameters; only the rounds of these fragments, begun at `step`, are open."""


class LocalSteps:
    """The open rounds of one worker.

    Args:
        overlap: The steps between the beginning of a round and its merge; None: until its fragment is sent again.
        in_transit: The step at which each fragment was sent, if the averager has restored open rounds.
    """

    def __init__(self, averager: Averager, overlap: int | None, in_transit: Mapping[int, int] | None = None) -> None:
        self._averager = averager
        self._overlap = overlap
        self.in_transit = dict(in_transit or {})
        """The step at which each open round began, by fragment, oldest first."""

    async def begin_round(self, fragment: int, step: int) -> None:
        """Send a fragment; its previous round is merged first, since the change would otherwise count twice."""
        await self.merge(fragment, step)
        self._averager.send(fragment, step)
        self.in_transit[fragment] = step

    async def merge(self, fragment: int, step: int) -> None:
        """Wait for the round of a fragment, if one is open, and merge it."""
        if fragment in self.in_transit:
            await self._averager.receive(fragment, self.in_transit.pop(fragment), step)

    async def merge_due(self, step: int) -> None:
        """Merge the rounds that began at least `overlap` steps ago."""
        if self._overlap is not None:
            await self._merge_until(step - self._overlap, step)

    async def merge_all(self, step: int) -> None:
        """Merge all open rounds."""
        await self._merge_until(step, step)

    async def finish(self, step: int) -> None:
        """Give all workers the same parameters, which include all their steps."""
        await self._merge_until(step - 1, step)
        in_transit = list(self.in_transit)
        self.in_transit.clear()
        await self._averager.finish(step, in_transit)

    async def _merge_until(self, last: int, step: int) -> None:
        for fragment, sent in list(self.in_transit.items()):
            if sent <= last:
                await self.merge(fragment, step)


def require_valid_overlap(overlap: int) -> None:
    """Raise a `RecipeError` if `overlap` is negative."""
    if overlap < 0:
        raise RecipeError(f"`overlap` is a number of steps, at least 0; got {overlap}", "overlap = 5")


def divide(start: int, stop: int, count: int) -> list[slice]:
    """Return `count` consecutive slices of nearly equal lengths."""
    ends = [start + (stop - start) * number // count for number in range(count + 1)]
    return [slice(ends[number], ends[number + 1]) for number in range(count)]
