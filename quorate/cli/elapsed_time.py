"""The wall time of the current command, including the loading of packages and data."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_began: ContextVar[float | None] = ContextVar("began", default=None)


@contextmanager
def time_command() -> Iterator[None]:
    """Start the command's timer for the duration of the context; see `elapsed_seconds`."""
    token = _began.set(time.perf_counter())
    try:
        yield
    finally:
        _began.reset(token)


def elapsed_seconds() -> float | None:
    """Return the seconds since the command began; None if no command runs."""
    began = _began.get()
    return None if began is None else time.perf_counter() - began
