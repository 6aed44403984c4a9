"""Finds the workers without which a run with a clock would be about as fast."""

from __future__ import annotations

from quorate.programs.scaling.rule import Conditions, Decision, find_gain

FIRST_VERDICT = 128
"""The step at which spare workers are first named; before, the gain still grows."""
_KEPT = 0.95  # the share of the gain that remains without them


def list_spare_workers(decision: Decision, conditions: Conditions) -> list[int]:
    """Return the positions in `efforts` of the weakest workers, if together they add next to nothing."""
    if conditions.skew:  # different data are needed in any case
        return []
    worths = conditions.list_worths(decision.risk)
    left = sum(worths)
    least = _KEPT * min(find_gain(decision.risk, left), conditions.limit)
    spare = []
    for number in sorted(range(len(worths)), key=lambda each: (worths[each], -each))[:-1]:
        left -= worths[number]
        if find_gain(decision.risk, left) < least:
            break
        spare.append(number)
    if 4 * len(spare) < len(worths):  # a few of many equal workers never add much
        spare = [each for each in spare if worths[each] < 0.5]
    return sorted(spare)
