"""What the server learns about its workers' scripts, and tells other workers."""

from __future__ import annotations

import statistics
from collections.abc import Iterable

from pydantic import BaseModel

from quorate.programs._rounds.messages import Update

SCHEDULERS = 16
"""The number of learning rate schedulers whose pace is passed on to newcomers."""
_REMEMBERED = 1000  # checksums of generators, samplers and batches


class Scripts(BaseModel):
    """The pace of the workers' schedulers, and how each process has begun.

    Args:
        checksums: Those of generators, samplers and first batches, each with the first process that had it.
    """

    schedulers: dict[str, float] = {}
    checksums: dict[str, int] = {}

    def is_repeated(self, name: str, checksum: int, process: int) -> bool:
        """Note a process's "generator", "samplers" or "batch"; return whether another one has begun with the same."""
        if not checksum:
            return False
        first = self.checksums.setdefault(f"{name} {checksum}", process)
        if len(self.checksums) > _REMEMBERED:
            self.checksums.popitem()
        return first != process

    def add_schedulers(self, updates: Iterable[Update], liars: int) -> None:
        """Take the median of each number that enough workers report about their schedulers."""
        reports = [each.schedulers for each in updates if each.schedulers]
        if not reports:
            return
        for name in (f"{kind} {number}" for kind in ("rate", "origin") for number in range(SCHEDULERS)):
            values = [each[name] for each in reports if 0 <= each.get(name, -1) < 1 << 53]
            if len(values) > 2 * liars:
                self.schedulers[name] = statistics.median_low(values)
