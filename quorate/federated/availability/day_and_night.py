"""Each client is available for the same hours of every day, e.g. at night, when it is charged and idle.

Source: Bonawitz et al., "Towards federated learning at scale", MLSys 2019, section 9 (four times as many devices take
part at night as by day, in one country).
"""

from __future__ import annotations

from random import Random

from quorate.core.cluster import Seconds
from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.federated.availability.common.spans import Spans


def day_and_night(
    client: int, rand: Rand, *, there: Seconds = 28_800.0, period: Seconds = 86_400.0, spread: float = 1.0
) -> Spans:
    """Draw the time of day at which a client becomes available.

    Args:
        there: seconds per day during which a client is available.
        period: length of a day, in seconds.
        spread: fraction of the day over which the clients' starting times are spread, in [0, 1]; 1: the expected number
            of available clients is constant; 0: all clients connect and disconnect together.

    Raises:
        RecipeError: if a number is out of range.
    """
    if not 0 < there <= period:
        raise RecipeError(
            f"`there` is the part of the `period` in which a client is available; got {there:g} of {period:g} s",
            'there = "8 h"',
        )
    if not 0 <= spread <= 1:
        raise RecipeError(f"`spread` is a fraction of the day, in [0, 1]; got {spread:g}", "spread = 1.0")
    phase = Random(rand.fold("availability", client).seed).random() * spread * period
    return Spans([(phase, phase + there) if there < period else (0.0, period)], period)
