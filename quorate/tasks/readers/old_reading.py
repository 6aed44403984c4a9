"""A switch for reading tables as versions up to 0.3 did, so that the runs of these versions keep their inputs.

These versions read every marker such as `None` as a missing value, `01-Mar-85` as a day of the year 85, `term.` as
another category than `term`, hidden sheets like others, and formulas without a stored value as empty cells.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_is_old = ContextVar("old_reading", default=False)


def is_old_reading() -> bool:
    """Return whether tables are currently read with the legacy rules of versions up to 0.3."""
    return _is_old.get()


@contextmanager
def use_old_reading(enabled: bool) -> Iterator[None]:
    """Enable or disable the legacy table reading of version 0.3 within the context; also usable as a decorator."""
    token = _is_old.set(enabled)
    try:
        yield
    finally:
        _is_old.reset(token)
