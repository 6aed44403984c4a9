"""Measures how the time of a step depends on a worker's share of it."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Hashable
from itertools import pairwise
from math import inf
from statistics import median_low

_KEPT = 5
_TIMED_EVERY = 8  # steps, once enough are known; reading a time waits for a GPU


class StepTimes:
    """A step's time has a fixed part, a part that is proportional to the worker's share, and that of its repeats.

    Args:
        now: Returns a time that stands still during exchanges.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._steps = 0
        self._began: float | None = None
        self._lapped = 0.0
        self._useful = 0.0  # the time up to then in which the worker has computed its share
        self._whole = inf  # the shortest time of a step with a whole batch
        self._times: deque[tuple[float, float]] = deque(maxlen=_KEPT)  # of a whole step, and its fixed share
        self._first_ends: dict[Hashable, list[float]] = {}  # of the first step's backward passes, by their caller

    def begin_step(self) -> None:
        """Note that the script begins a step."""
        self._steps += 1
        is_timed = len(self._times) < _KEPT or self._steps % _TIMED_EVERY == 1
        self._began = self._now() if is_timed else None
        self._lapped = self._began or 0.0
        self._useful = 0.0

    def read(self) -> float:
        """Return the time; 0 in a step that is not timed."""
        return 0.0 if self._began is None else self._now()

    def lap(self, is_useful: bool) -> None:
        """Note whether the time since the last call is that of the worker's share; the rest of a step is fixed."""
        now = self.read()
        self._useful += (now - self._lapped) * is_useful
        self._lapped = now

    def end_first_backward(self, caller: Hashable) -> None:
        """Note that a backward pass of the first step has ended."""
        self._first_ends.setdefault(caller, []).append(self._now())

    @property
    def seconds_without_warm_up(self) -> float:
        """The time of the first step if each micro-batch were as quick as its quickest; 0 if it has only one."""
        ends = max(self._first_ends.values(), key=len, default=[])
        return len(ends) * min((after - before for before, after in pairwise(ends)), default=0.0)

    def end_whole_batch(self) -> None:
        """End a step whose batch could have been cut."""
        if self._began is not None:
            self._whole = min(self._whole, self._now() - self._began)

    def end_step(self, share: float, reused_seconds: float, is_cut: bool) -> None:
        """End a step of which this process has computed a share, some seconds of it in repeats."""
        if self._began is None:
            return
        now = self._now()
        seconds = now - self._began
        self._began = None
        fixed = now - self._lapped
        # Micro-batches take equally long. Fewer rows may not be faster at all, so only a comparison tells.
        proportional = (self._useful + reused_seconds) / share
        if is_cut and share == 1:
            self._whole = seconds
            return
        if is_cut:
            proportional = min(proportional, max(0.0, self._whole - seconds) / (1 - share))
            fixed = seconds - share * proportional
        whole = fixed + proportional
        if whole > 0:
            unsaved = fixed / whole if share == 1 else (seconds / whole - share) / (1 - share)
            self._times.append((whole, min(1.0, max(0.0, unsaved))))

    @property
    def whole_seconds(self) -> float:
        """The time that a whole step would take; 0 if it is unknown."""
        return median_low(whole for whole, _ in self._times) if self._times else 0.0

    @property
    def fixed_share(self) -> float:
        """The share of that time which a division leaves."""
        return median_low(share for _, share in self._times) if self._times else 0.0
