"""A switch for reading rows to predict from. A training can spare a doubtful row, but predictions must line up."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

LINE = "input line"
"""A column that new rows get if lines between them are no rows. It is their key, unless they have another."""

_is_new = ContextVar("new_rows", default=False)


def is_reading_new_rows() -> bool:
    """Return whether every row that may be data must be kept."""
    return _is_new.get()


@contextmanager
def reading_new_rows(enabled: bool) -> Iterator[None]:
    """Set `is_reading_new_rows` within the context."""
    token = _is_new.set(enabled)
    try:
        yield
    finally:
        _is_new.reset(token)
