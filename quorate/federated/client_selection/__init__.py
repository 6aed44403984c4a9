"""Client selection: which of the available clients train in a round.

A selection is a function in a file of its name, `(candidates, count, rand, known, *, ...) -> chosen`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from quorate.core.prng import Rand


@dataclass(frozen=True)
class ClientStatistics:
    """The server's statistics of its clients, by number; a client without data is missing.

    Args:
        samples: number of samples.
        losses: training loss of the last reply.
        seconds: time from the last request to its reply.
        rates: local steps a second in that time; estimated for stragglers.
        times: number of requests received.
        since: time of the last request, in seconds of the server's clock.
    """

    samples: Mapping[int, float] = field(default_factory=dict)
    losses: Mapping[int, float] = field(default_factory=dict)
    seconds: Mapping[int, float] = field(default_factory=dict)
    rates: Mapping[int, float] = field(default_factory=dict)
    times: Mapping[int, float] = field(default_factory=dict)
    since: Mapping[int, float] = field(default_factory=dict)


class Selection(Protocol):
    """A rule that selects clients."""

    def __call__(self, candidates: Sequence[int], count: int, rand: Rand, known: ClientStatistics) -> list[int]:
        """Return `count` distinct candidates in ascending order, or all candidates if there are not that many.

        Args:
            candidates: clients to choose from, in ascending order.
            count: number of clients to select, at least 1.
            rand: the round's random stream; equal arguments give the same choice.
            known: statistics of all clients, including those that are not candidates.
        """
