"""The step and the speed of a run at any moment, also while no round ends."""

from __future__ import annotations

from collections import deque
from math import inf

WINDOW_SECONDS = 10.0
HALT_SECONDS = 30.0
"""The least time for which a round is overdue until the speed is 0."""
LEAST_SECONDS = 1.0
"""The shortest measurement; updates that have piled up end several rounds at once."""
_BURST_SECONDS = 0.5  # in which they do so after an interruption


class Speedometer:
    """Measures the steps a second over the latest rounds that span `WINDOW_SECONDS`. It has no clock of its own.

    After a restart, or a time without workers, the measurement begins after the first rounds, since their steps
    may have been made at any time before.
    """

    def __init__(self) -> None:
        self.step = 0
        self.workers = 0
        self._settled = -inf
        self._marks: deque[tuple[float, int]] = deque()  # the time and the step of each round

    def begin(self, step: int, now: float) -> None:
        """Note a model that no round of this server has made."""
        self.step = step
        self._marks.clear()
        if step == 0 and self.workers:
            self._settled = now + _BURST_SECONDS
            self._marks.append((now, step))

    def add_round(self, step: int, now: float) -> None:
        """Note the step at which a round has ended."""
        self.step = step
        if not self._marks:
            self._settled = now + _BURST_SECONDS
        elif now < self._settled:
            self._marks.clear()
        if self.workers:
            self._marks.append((now, step))
        while len(self._marks) > 1 and self._marks[1][0] <= now - WINDOW_SECONDS:
            self._marks.popleft()

    def set_workers(self, count: int) -> None:
        """Note how many workers can make rounds."""
        self.workers = count
        if not count:
            self._marks.clear()

    def measure(self, now: float) -> float | None:
        """Return the steps a second, which fall while a round is overdue; None if they are not known yet."""
        if not self.workers:
            return 0.0
        if not self._marks:
            return None
        began, first_step = self._marks[0]
        ended, _ = self._marks[-1]
        if ended - began < LEAST_SECONDS:
            return None
        interval = (ended - began) / (len(self._marks) - 1)
        overdue = max(0.0, now - ended - 2 * interval)
        if overdue > max(HALT_SECONDS, 2 * interval):
            return 0.0
        return (self.step - first_step) / (ended - began + overdue)
