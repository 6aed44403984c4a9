"""Whether tables are read as up to version 0.3, so that the runs of these versions keep their inputs.

They read every marker such as `None` as a missing value, `01-Mar-85` as a day of the year 85, `term.` as another
category than `term`, hidden sheets like others, and formulas without a stored value as empty cells.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_is_old = ContextVar("old_reading", default=False)


def is_old_reading() -> bool:
    """Return whether tables are read as up to version 0.3 now."""
    return _is_old.get()


@contextmanager
def use_old_reading(enabled: bool) -> Iterator[None]:
    """Choose how tables are read while the context lasts; also a decorator, for functions that read later."""
    token = _is_old.set(enabled)
    try:
        yield
    finally:
        _is_old.reset(token)
