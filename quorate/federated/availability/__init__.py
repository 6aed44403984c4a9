"""When simulated clients are available: connected, and willing to train; real clients connect when they are.

An availability is a function in a file of its name, `(client, rand, *, ...) -> Presence`.
"""

from __future__ import annotations

from typing import Protocol

from quorate.core.prng import Rand


class Presence(Protocol):
    """One client's availability over time; the results do not depend on the order of the queries."""

    def present(self, time: float) -> bool:
        """Return whether the client is available at a time, in seconds of the run's clock."""

    def next_change(self, time: float) -> float:
        """Return the first time after `time` at which the client connects or disconnects, in seconds; inf for never."""


class Availability(Protocol):
    """The availability of all clients."""

    def __call__(self, client: int, rand: Rand) -> Presence:
        """Return when a client is available; `rand` is the run's random stream."""
