"""Counts a script's own collective calls, since an iteration that has any must run on all processes."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from quorate.core.torch_internals import count_collectives


class ScriptCollectives:
    """Tells the script's calls from Quorate's, which use the same process group if the script has made the node."""

    def __init__(self) -> None:
        self.is_active = False
        self.site: frozenset[int] = frozenset()
        """The processes of a sharded model. Their calls among themselves are part of a step, as on a single node."""
        self._offset = 0
        self._is_ignoring = False

    def add(self) -> None:
        """Count a call of a method of the loop for which all processes must meet."""
        self._offset += 1

    def count(self) -> int | None:
        """Return a number that rises with each of the script's calls; None if a backend does not tell."""
        total = count_collectives(self.site)
        return None if total is None else total + self._offset

    @contextmanager
    def ignore(self) -> Iterator[None]:
        """Leave out the calls within this context."""
        if self._is_ignoring or not self.is_active:
            yield
            return
        self._is_ignoring = True
        before = count_collectives(self.site) or 0
        try:
            yield
        finally:
            self._is_ignoring = False
            self._offset -= (count_collectives(self.site) or 0) - before
