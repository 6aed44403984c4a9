"""Lets a caller check a whole update once, since each check of a bucket makes the host wait for a GPU."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_CHECKS_VALUES = ContextVar("checks_values", default=True)


def checks_values() -> bool:
    """Return whether updates, scales and decoded sums are read, to find NaN and false marks of missing gradients."""
    return _CHECKS_VALUES.get()


@contextmanager
def skip_value_checks(skips: bool) -> Iterator[None]:
    """Skip those checks within this context, for trusted workers that send finite updates and read no marks."""
    token = _CHECKS_VALUES.set(not skips)
    try:
        yield
    finally:
        _CHECKS_VALUES.reset(token)
