"""Finds out whether all processes make a call that would also work on one alone, such as saving a checkpoint."""

from __future__ import annotations

import time
from collections import Counter

from quorate.engines.processes.node import ProcessNode

_POLL = 0.02  # seconds
_FIRST_PATIENCE, _SHORT_PATIENCE = 15.0, 1.0  # seconds
_SLOWEST = 4  # times as long as rank 0 that another may take for the steps since the last synchronisation


class Meetings:
    """Lets processes wait for each other for a limited time; one that waits at a barrier instead can't say so.

    Args:
        name: One that is equal on all processes, and that no other object has.
    """

    def __init__(self, node: ProcessNode, name: str) -> None:
        self._node = node
        self._name = name
        self._counts: Counter[tuple[str, int]] = Counter()
        self.have_met: dict[str, bool] = {}
        """The last result for each kind of call."""

    def _choose_patience(self, kind: str, seconds_apart: float) -> float:
        longest = self._node.timeout / 2  # those that don't come may be waiting in a collective
        if self._node.rank or self.have_met.get(kind):
            return longest
        if kind in self.have_met:
            return min(longest, _SHORT_PATIENCE)
        return min(longest, _FIRST_PATIENCE + (_SLOWEST - 1) * seconds_apart)

    def meet(self, kind: str, step: int, seconds_apart: float) -> bool:
        """Return whether all processes make a kind of call after a step; those that come too late get the same answer.

        Args:
            seconds_apart: The time since the processes have last waited for each other.
        """
        store = self._node._store
        if store is None:
            return True
        self._counts[kind, step] += 1
        prefix = f"meeting/{self._name}/{kind}/{step}/{self._counts[kind, step]}"
        verdict = f"{prefix}/verdict"
        is_last = store.add(f"{prefix}/count", 1) == self._node.size
        deadline = time.monotonic() + self._choose_patience(kind, seconds_apart)
        while not is_last and time.monotonic() < deadline and not store.check([verdict]):
            time.sleep(_POLL)
        self.have_met[kind] = store.compare_set(verdict, "", "all" if is_last else "some") == b"all"
        return self.have_met[kind]
