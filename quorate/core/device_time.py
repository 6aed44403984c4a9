"""Timing of computations on a device. GPUs run asynchronously, so calls return before the work is done."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager

import torch

Mark = float | torch.cuda.Event
"""A timestamp in a device's work: a `perf_counter` value or a CUDA event."""


def mark(device: torch.device) -> Mark:
    """Return a timestamp for the moment when a device has finished all work queued so far."""
    if device.type != "cuda":
        return time.perf_counter()
    event = torch.cuda.Event(enable_timing=True)
    event.record(torch.cuda.current_stream(device))
    return event


def seconds_between(start: Mark, end: Mark) -> float:
    """Return the seconds between two timestamps of one device, waiting until it has reached both."""
    if isinstance(start, float) or isinstance(end, float):
        return float(end) - float(start)  # type: ignore[arg-type]
    end.synchronize()
    return float(start.elapsed_time(end)) / 1000  # of milliseconds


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
        while self._pending and (isinstance(end := self._pending[0][1], float) or end.query()):
            self._seconds += seconds_between(*self._pending.popleft())

    def read(self) -> float:
        """Return the seconds so far, for which it waits for the device."""
        while self._pending:
            self._seconds += seconds_between(*self._pending.popleft())
        if self._open is None:
            return self._seconds
        device, start = self._open
        return self._seconds + seconds_between(start, mark(device))


def finish(device: torch.device) -> None:
    """Wait until a device has finished its queued computations; communication may still be running."""
    if device.type == "cuda":
        torch.cuda.current_stream(device).synchronize()
    elif device.type == "mps":
        torch.mps.synchronize()
