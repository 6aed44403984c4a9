"""The factors of a stream whose script skips no steps, and of a recipe's.

Such a run makes all its steps, so it needs only a rate that suits the mean of the changes: the agreement to the power
of -0.7. Muon's steps have a fixed length, and show no instability. So their mean is only made as long as one worker's
change, which is never more than one machine risks.

Source: a server's step size from the workers' changes is from Jhunjhunwala, Wang and Joshi, "FedExP", ICLR 2023.
"""

from __future__ import annotations

from quorate.programs.scaling.rounds import Rounds

# With 0.5, the mean is as long as one change; with 1, it is their sum, which long cycles don't survive.
_POWER, _UNWATCHED_POWER = 0.7, 0.5
_MEMORY = 0.95  # of the agreement, in each step
# A worker's own model runs at the raised rate, too, which only frequent averages make safe.
_LOCAL_BOOST, _LOCAL_BOOST_AT_AGE_ONE = 1.5, 10.0


def get_power(has_fixed_length: bool) -> float:
    """Return the power of the inverse agreement that is the boost."""
    return _UNWATCHED_POWER if has_fixed_length else _POWER


def follow_agreement(before: float, measured: float, rounds_done: float, interval: int) -> float:
    """Return the moving average of the agreement after a round."""
    share = max(1 - _MEMORY**interval, 1 / (rounds_done + 2))
    if measured > (1 + before) / 2:  # an oscillation may grow faster than the average follows
        share = max(share, 0.5)
    return before + share * (measured - before)


def find_boost(agreement: float, has_fixed_length: bool) -> float:
    """Return the factor of the learning rate."""
    return float(agreement ** -get_power(has_fixed_length))


def find_stretch(boost: float, rounds: Rounds) -> float:
    """Return the further factor of local steps: the lookahead, less the part of the boost that they can't bear."""
    local_boost = max(_LOCAL_BOOST, _LOCAL_BOOST_AT_AGE_ONE / rounds.age**2)
    return rounds.stretch * min(1.0, local_boost / boost)
