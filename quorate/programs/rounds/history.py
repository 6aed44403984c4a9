"""The server's last results, from which a worker that was away for a moment catches up."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

from quorate.programs.rounds.member import Member
from quorate.programs.rounds.messages import Hello, Packet, Result, State

_MOST_SPARE_BYTES = 1 << 26  # of results that no present worker needs


class Entry(NamedTuple):
    """A result for all workers.

    Args:
        previous: The state that it changes.
        used: The fragments for which it has taken an update, by the number of a worker and that of its process.
    """

    result: Result
    packet: Packet
    previous: State
    used: Mapping[tuple[int, int], tuple[int, ...]]

    def address(self, worker: int, member: Member) -> Packet:
        """Return the packet for one worker."""
        own = {"used": self.used.get((worker, member.hello.process), ()), **member.describe_own_state()}
        return Packet(self.result.model_copy(update=own), self.packet.tensors)


class History:
    """Keeps results up to the size of the model, since a worker that lacks more is better off with the model."""

    def __init__(self, model_bytes: int) -> None:
        self._entries: deque[Entry] = deque()
        self._model_bytes = model_bytes
        self._bytes = 0

    def add(self, entry: Entry, confirmed: int) -> None:
        """Append the result of a round, and drop old ones; all present workers have the version `confirmed`."""
        self._entries.append(entry)
        self._bytes += _count_bytes(entry)
        # A worker in step with the others confirms a result up to a cycle later.
        fewest = max(2 * each.result.pace.fragments + 2 for each in (self._entries[0], entry))
        while self._bytes > self._model_bytes and len(self._entries) > fewest:
            self._bytes -= _count_bytes(self._entries.popleft())
        while (
            self._bytes > _MOST_SPARE_BYTES and len(self._entries) > 1 and self._entries[0].result.version <= confirmed
        ):
            self._bytes -= _count_bytes(self._entries.popleft())

    def reaches(self, version: int) -> bool:
        """Return whether all results after a version are kept."""
        return not self._entries or version >= self._entries[0].result.version - 1

    def list_after(self, hello: Hello) -> list[Entry] | None:
        """Return the results that lead from a worker's state to the present one; None if that state is unknown."""
        entries = [each for each in self._entries if each.result.version > hello.version]
        if not entries or hello.pace is None:
            return None
        first = entries[0].previous
        # A restarted server may have the worker's model, but have divided it into other fragments.
        is_known = (first.version, first.checksum) == (hello.version, hello.checksum)
        return entries if is_known and first.pace.has_same_rounds(hello.pace) else None


def _count_bytes(entry: Entry) -> int:
    return entry.packet.count_bytes() + 256  # with its header, so that empty results don't pile up
