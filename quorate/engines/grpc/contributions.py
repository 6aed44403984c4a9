"""Counts each client's contribution: the number of samples in its accepted training replies."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping

from quorate.federated import Reply

_MOST = 2.0**53  # samples, which no honest client reaches: sums stay finite and exact


class Contributions:
    """Adds up samples by client, and counts each reply exactly once, even after a crash.

    A reply counts as soon as it is accepted. The sums stored with a commit cover only replies that are part of a
    commit; all other accepted replies are on the server's disk, and are counted again after a restart.

    Args:
        committed: the stored sums, by client.
        accepted: accepted replies that are not part of a commit yet.
        sender: returns the client number under which a reply is counted.
    """

    def __init__(
        self,
        committed: Mapping[str, float],
        accepted: Iterable[Reply] = (),
        sender: Callable[[Reply], int] = lambda reply: reply.client,
    ) -> None:
        """Start from each client's committed sample count, and add the samples of the accepted replies."""
        self._sender = sender
        self._committed = {int(client): float(samples) for client, samples in committed.items()}
        self._accepted: dict[tuple[int, int], float] = {}
        self._lock = threading.Lock()  # the program adds, and the event loop reads
        for reply in accepted:
            self.accept(reply)

    def accept(self, reply: Reply) -> None:
        """Count the samples of an accepted reply, if it is a training reply."""
        if reply.kind == "train":
            with self._lock:
                self._accepted[self._sender(reply), reply.round] = min(_MOST, float(reply.numbers.get("samples", 0.0)))

    def refuse(self, reply: Reply) -> None:
        """Stop counting a reply that was accepted earlier."""
        with self._lock:
            self._accepted.pop((self._sender(reply), reply.round), None)

    def forget(self, round: int) -> None:
        """Stop counting the replies of a round that is being restarted."""
        with self._lock:
            self._accepted = {key: samples for key, samples in self._accepted.items() if key[1] != round}

    def commit(self, used: Iterable[Reply]) -> dict[str, float]:
        """Add the `used` replies to the committed sums, and return these sums for storage."""
        with self._lock:
            for reply in used:
                client = self._sender(reply)
                samples = self._accepted.pop((client, reply.round), 0.0)
                self._committed[client] = min(_MOST, self._committed.get(client, 0.0) + samples)
            return {str(client): samples for client, samples in self._committed.items()}

    def sums(self) -> dict[int, float]:
        """Return the total number of samples by client, committed or only accepted."""
        with self._lock:
            sums = dict(self._committed)
            for (client, _), samples in self._accepted.items():
                sums[client] = sums.get(client, 0.0) + samples
            return sums
