"""Marks the commands that carry out one run and end, so that they never import a user's module a second time.

They need not know what the module has read, which `quorate.core.user_inputs` learns only by patching `os`.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

_runs: list[object] = []


@contextmanager
def single_run() -> Iterator[None]:
    """Don't track the inputs of the user's modules that are imported within the context; also a decorator."""
    _runs.append(object())
    try:
        yield
    finally:
        _runs.pop()


def get_single_run() -> object | None:
    """Return an object that identifies the active `single_run`; None if there is none."""
    return next(iter(_runs), None)
