"""The environment variable that turns on `check_aliasing` in all simulations, also those of child processes."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

SWITCH = "QUORATE_CHECK_ALIASING"
_is_ignored = ContextVar("is_ignored", default=False)


def always_checks_aliasing() -> bool:
    """Return whether simulations are checked whatever their recipes say. Their results stay the same."""
    return os.environ.get(SWITCH) == "1" and not _is_ignored.get()


@contextmanager
def ignore_aliasing_switch() -> Iterator[None]:
    """Ignore the variable while a simulation's memory is measured, to which the checker would add its copies."""
    token = _is_ignored.set(True)
    try:
        yield
    finally:
        _is_ignored.reset(token)
