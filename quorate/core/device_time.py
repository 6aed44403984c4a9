"""Times of computations: a GPU computes in the background, so that functions return before it has done their work."""

from __future__ import annotations

import time

import torch

Mark = float | torch.cuda.Event
"""A point in a device's work."""


def mark(device: torch.device) -> Mark:
    """Return the point at which a device has done all that it was given so far."""
    if device.type != "cuda":
        return time.perf_counter()
    event = torch.cuda.Event(enable_timing=True)
    event.record(torch.cuda.current_stream(device))
    return event


def seconds_between(start: Mark, end: Mark) -> float:
    """Return the seconds between two points of one device, once it has reached both."""
    if isinstance(start, float) or isinstance(end, float):
        return float(end) - float(start)  # type: ignore[arg-type]
    end.synchronize()
    return float(start.elapsed_time(end)) / 1000  # of milliseconds


def finish(device: torch.device) -> None:
    """Wait until a device has done what it was given; communication may go on."""
    if device.type == "cuda":
        torch.cuda.current_stream(device).synchronize()
    elif device.type == "mps":
        torch.mps.synchronize()
