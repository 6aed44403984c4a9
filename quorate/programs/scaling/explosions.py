"""Notices that the rate is too high for the workers' own models.

If the common model oscillates, all workers see that alike, and their agreement lowers the rate. If their own models
oscillate around it, their changes only grow longer and longer. The rate is then halved until that ends, and recovers
slowly. An optimizer whose steps grow by themselves is not watched, since that growth looks the same.
"""

from __future__ import annotations

from math import log
from typing import NamedTuple

from quorate.programs.scaling import constants
from quorate.programs.scaling.rounds import Rounds

NO_CEILING = 4 * constants.LARGEST_BOOST
ADVICE = (
    "the workers' steps have suddenly grown, so the learning rate is lowered for a while; your rate may be near the"
    " highest that this model bears, so if the model ends worse, lower that rate, or limit the gain by `max_gain`"
)
"""What a script with a clock is told of its first explosion."""
ROUGH_LIMIT = 9.0
"""Times the usual squared length, which no ordinary change has even while only a few are known."""
_FEW_ROUNDS = 10  # of a fragment; with long cycles, the changes still grow for ordinary reasons until then
_FIRST_STEPS, _FIRST_EXPLOSION = 32, 400.0  # the limit while an optimizer's momentum builds up
_USUAL_STEPS = 100  # over which lengths are averaged
_RECOVERY = 200  # steps after which a halved rate has doubled
_LEAST_FACTOR = 0.25  # late averages may oscillate at a rate that one machine bears
_HOLD = 4  # rounds until a halved rate shows in the changes


class Length(NamedTuple):
    """What is known of the length of one fragment's changes.

    Args:
        usual: The moving average of the logarithm of its square, without the rule's factors.
        last: Its last square.
        rate: The user's learning rate at that time.
    """

    usual: float = 0.0
    last: float = 0.0
    rate: float = 0.0
    rounds: float = 0


class Ceiling(NamedTuple):
    """The limit of the factor of local steps, and the round before which it is not lowered again."""

    factor: float = NO_CEILING
    held_until: float = 0.0

    def recover(self, steps: int) -> Ceiling:
        """Return it after some steps."""
        return self._replace(factor=min(NO_CEILING, self.factor * 2 ** min(1.0, steps / _RECOVERY)))

    def halve(self, factor: float, round_number: float) -> Ceiling:
        """Return it after an explosion of steps that had a factor."""
        if round_number < self.held_until:
            return self
        return Ceiling(max(_LEAST_FACTOR, factor / 2), round_number + _HOLD)


def add_length(
    before: Length, square: float, factor: float, rate: float, rounds: Rounds, limit: float
) -> tuple[Length, bool]:
    """Note the squared length of a fragment's changes; return whether it is `limit` times the usual one, and grows."""
    value = log(square) - 2 * log(factor)
    usual = value  # the first change covers only a part of a cycle
    if before.rounds > 1:
        usual = before.usual + 2 * max(0.0, log(rate / before.rate))  # a falling rate shows only later
    share = max(min(rounds.cycle / _USUAL_STEPS, 0.1), 1 / (before.rounds / 2 + 1))
    if before.rounds < _FEW_ROUNDS:
        limit = max(limit, ROUGH_LIMIT)
    if before.rounds * rounds.cycle < _FIRST_STEPS:
        limit = max(limit, _FIRST_EXPLOSION)
    explodes = value - usual > log(limit) and square > before.last
    return Length(usual + share * (value - usual), square, rate, before.rounds + 1), explodes
