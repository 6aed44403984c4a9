"""Each client connects and disconnects at random: a Markov process of two states, with exponential times in each."""

from __future__ import annotations

from bisect import bisect_right
from math import inf, nextafter
from random import Random

from quorate.core.cluster import Seconds
from quorate.core.errors import RecipeError
from quorate.core.prng import Rand


class Switching:
    """The Markov process of one client, from time 0 on, starting in its stationary distribution.

    Args:
        up: mean duration of an available period, in seconds.
        down: mean duration of an unavailable period, in seconds.
    """

    def __init__(self, up: float, down: float, chance: Random) -> None:
        """Draw whether the client is available at time 0, with probability `up / (up + down)`."""
        self._up, self._down, self._chance = up, down, chance
        self._first = chance.random() < up / (up + down)
        self._changes = [0.0]

    def present(self, time: float) -> bool:
        """Return whether the client is available at a time, in seconds."""
        return self._first == (self._count_changes(time) % 2 == 0)

    def next_change(self, time: float) -> float:
        """Return the first time after `time` at which the client connects or disconnects."""
        return self._changes[self._count_changes(time) + 1]

    def _count_changes(self, time: float) -> int:
        """Return the number of state changes up to `time`, first sampling them and the next change if necessary."""
        while self._changes[-1] <= time:
            there = self._first == (len(self._changes) % 2 == 1)
            seconds = self._chance.expovariate(1 / (self._up if there else self._down))
            self._changes.append(max(self._changes[-1] + seconds, nextafter(self._changes[-1], inf)))
        return max(0, bisect_right(self._changes, time) - 1)


def on_and_off(client: int, rand: Rand, *, up: Seconds = 3_600.0, down: Seconds = 3_600.0) -> Switching:
    """Create one client's random on/off availability, independently of the other clients.

    Args:
        up: mean duration of an available period, in seconds.
        down: mean duration of an unavailable period, in seconds.

    Raises:
        RecipeError: if `up` or `down` is not positive.
    """
    if up <= 0 or down <= 0:
        raise RecipeError(f"`up` and `down` are mean seconds, above 0; got {up:g} and {down:g}", 'up = "1 h"')
    return Switching(up, down, Random(rand.fold("availability", client).seed))
