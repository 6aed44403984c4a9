"""Waits for other ranks through the key-value store, without filling a slow link.

All ranks' requests share the link of the store's machine. So a rank needs one round trip to read all values, and asks
less often the longer that takes.
"""

from __future__ import annotations

import time

from torch.distributed.distributed_c10d import Store

_PAUSE_IN_READS = 4
_LONGEST_PAUSE = 2.0  # seconds
_QUICK_POLL = 0.002  # seconds between two reads while the ranks start


def pause_after_read(began: float, least: float) -> float:
    """Return the seconds until the next read, after one that began at a time of `time.monotonic`."""
    return min(max(least, _PAUSE_IN_READS * (time.monotonic() - began)), _LONGEST_PAUSE)


class StoreGather:
    """Publishes this rank's text under a key that all ranks use once, and collects theirs.

    Args:
        text: One line.
        poll: The least seconds between two reads.
    """

    def __init__(self, store: Store, key: str, rank: int, text: str, poll: float) -> None:
        self._store = store
        self._key = key
        self._poll = poll
        self._pause = 0.0
        self._created = time.monotonic()
        store.append(key, f"{rank} {text}\n")  # type: ignore[attr-defined]

    def read(self) -> dict[int, str]:
        """Return the texts that have been published, by rank; a further call pauses first."""
        time.sleep(self._pause)
        began = time.monotonic()
        # This changes nothing, since the key has another value. Unlike `get`, it takes a single round trip.
        lines = self._store.compare_set(self._key, "-", "-").decode().splitlines()
        # A read is also slow behind a round that is about to end, so the pause is only a part of the wait so far.
        waited = time.monotonic() - self._created
        self._pause = min(pause_after_read(began, self._poll), max(self._poll, waited / _PAUSE_IN_READS))
        return {int(rank): text for rank, _, text in (each.partition(" ") for each in lines)}


def gather_texts(store: Store, key: str, rank: int, size: int, text: str, timeout: float) -> list[str]:
    """Publish a line, and return those of all ranks, by rank.

    Raises:
        RuntimeError: If not all ranks publish theirs in time.
    """
    gather = StoreGather(store, key, rank, text, _QUICK_POLL)
    until = time.monotonic() + timeout
    while len(found := gather.read()) < size:
        if time.monotonic() > until:
            raise RuntimeError(f"not all ranks have answered within {timeout:g} s")
    return [found[each] for each in range(size)]
