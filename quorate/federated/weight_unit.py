"""The weight that counts as 1 in a secure sum: clients divide their weights by it, so that the sum can't overflow.

All updates of a sum must have the same unit, and no weight may exceed it. So the unit is fixed for a round before its
first request, and stays the same after a crash. A heavier client that connects later waits for the next round.
"""

from __future__ import annotations

import json
import math
from collections.abc import Collection

from quorate.federated import Reply, Server
from quorate.federated.protected_updates import UNIT, WEIGHT, ProtectedUpdates

_MOST_UNUSED = {8: 2**5, 16: 2**5, 32: 2**10}
"""By bits: the factor by which the unit may exceed the weights of all selected clients."""


class WeightUnit:
    """Chooses the unit of each round, and checks the weights of clients and replies against it.

    The unit is a power of two above the weights of all known clients. If those that are selected are so much lighter
    that rounding would distort their updates, it is a power of two above theirs.

    Args:
        server: The engine's server.
        protected: the encoding of protected updates, which determines the weights.
        mixes_rounds: whether a sum may hold updates of earlier rounds, so that the unit can't adapt to the selected
            clients.
    """

    def __init__(self, server: Server, protected: ProtectedUpdates, mixes_rounds: bool) -> None:
        """Restore the divisor of the clients' weights in secure sums from the server's notes; 1 by default."""
        self._server, self._protected, self._mixes_rounds = server, protected, mixes_rounds
        noted = json.loads(server.noted(UNIT) or "{}")
        self._round: int | None = noted.get("round")
        self._unit: float = noted.get("unit", 1.0)
        self._heaviest: tuple[int, float] | None = noted.get("heaviest")  # a client, and its samples

    def fix(self, round: int, selected: Collection[int] = ()) -> float:
        """Return a round's weight unit, choosing and storing it on the first call.

        Args:
            selected: the clients that receive the round's first request.
        """
        if self._round != round:
            self._round, self._unit = round, self._choose(selected)
            self._store()
        return self._unit

    def reset(self) -> None:
        """Let the next call of `fix` choose the unit again, because the round is restarted."""
        self._round = None
        self._store()

    def _store(self) -> None:
        """Save the round, its weight unit and the heaviest client in the server's durable notes."""
        self._server.note(UNIT, json.dumps({"round": self._round, "unit": self._unit, "heaviest": self._heaviest}))

    def _choose(self, selected: Collection[int]) -> float:
        """Compute the weight unit from the clients' reported sample counts and the `selected` clients."""
        samples = {client: count for client in range(self._server.size) if (count := self._samples(client))}
        if self._heaviest is not None:  # it may not have reconnected since a crash
            samples.setdefault(*self._heaviest)
        if not samples:
            return 1.0
        weights = {count: self._protected.unit(count) for count in set(samples.values())}
        self._heaviest = max(samples.items(), key=lambda each: weights[each[1]])
        unit = _power_of_two_above(weights[self._heaviest[1]])
        if self._mixes_rounds or not selected or not samples.keys() >= set(selected):
            return unit
        own = _power_of_two_above(max(weights[samples[client]] for client in selected))
        return own if unit > own * _MOST_UNUSED[self._protected.settings.bits] else unit

    def _samples(self, client: int) -> float:
        """Return the number of samples that a client has reported, or 0."""
        return self._server.facts(client).get("samples", 0.0)

    def fits(self, round: int, client: int) -> bool:
        """Return whether a client can take part in a round with its full weight."""
        if self._round != round or not (samples := self._samples(client)):
            return True
        return self._protected.unit(samples) <= self._unit

    def find_problem(self, round: int, reply: Reply) -> str | None:
        """Return why a reply would have a wrong weight in a round's sum; None if its weight is right.

        A late reply may be of another unit.
        """
        unit, weight = self.fix(round), self._protected.weight(reply.numbers)
        if math.isclose(reply.numbers[WEIGHT] * unit, weight, rel_tol=1e-9):
            return None
        return f"its update would have the weight {reply.numbers[WEIGHT] * unit:g} in the secure sum, not {weight:g}"


def _power_of_two_above(weight: float) -> float:
    """Return the smallest power of two that is at least `weight`; 1 if `weight` is not positive."""
    return float(2.0 ** math.ceil(math.log2(weight))) if weight > 0 else 1.0
