"""A sum of times on a device, for which the host waits only when it is read."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from quorate.core.device_time import Mark, _is_reached, mark, seconds_between


class Stopwatch:
    """Adds up the time of contexts as a device sees it, so work that was queued before one does not count."""

    def __init__(self) -> None:
        self._seconds = 0.0
        self._pending: deque[tuple[Mark, Mark]] = deque()  # that the device may not have reached yet
        self._open: tuple[torch.device, Mark] | None = None

    @contextmanager
    def measure(self, device: torch.device) -> Iterator[None]:
        """Count the time of this context, without waiting for the device; such contexts may be nested."""
        if self._open is not None:
            yield
            return
        start = mark(device)
        self._open = (device, start)
        try:
            yield
        finally:
            self._open = None
        self._pending.append((start, mark(device)))
        while self._pending and _is_reached(self._pending[0][1]):
            self._seconds += seconds_between(*self._pending.popleft())

    def read(self) -> float:
        """Return the seconds so far, for which it waits for the device."""
        while self._pending:
            self._seconds += seconds_between(*self._pending.popleft())
        if self._open is None:
            return self._seconds
        device, start = self._open
        return self._seconds + seconds_between(start, mark(device))
