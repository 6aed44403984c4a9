"""Timing of computations on a device. GPUs run asynchronously, so calls return before the work is done."""

from __future__ import annotations

import time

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


def _is_reached(timestamp: Mark) -> bool:
    """Return whether a device has finished the work before a timestamp, without waiting for it."""
    return isinstance(timestamp, float | int) or bool(timestamp.query())


def seconds_between(start: Mark, end: Mark) -> float:
    """Return the seconds between two timestamps of one device, waiting until it has reached both."""
    if isinstance(start, float | int) or isinstance(end, float | int):
        return float(end) - float(start)  # type: ignore[arg-type]
    end.synchronize()
    return float(start.elapsed_time(end)) / 1000  # of milliseconds


def finish(device: torch.device) -> None:
    """Wait until a device has finished its queued computations; communication may still be running."""
    if device.type == "cuda":
        torch.cuda.current_stream(device).synchronize()
    elif device.type == "mps":
        torch.mps.synchronize()
