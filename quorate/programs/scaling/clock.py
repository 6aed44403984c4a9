"""The clock, which counts the steps that one machine would have needed.

A step of all workers is worth `gain` steps of one machine. The script itself counts one. The rest is credit, which is
spent by skipping whole iterations. So the clock ends at exactly one machine's number of steps.
"""

from __future__ import annotations

_PARTS = 16  # of a step in which a gain is counted, since processors may round its measurement differently
_LARGEST_JUMP = 2.0  # of the gain over its mean


def round_gain(boost: float) -> float:
    """Return the steps that a step with a factor of the learning rate counts for."""
    return max(1.0, round(boost * _PARTS) / _PARTS)


class WorkClock:
    """Counts the steps that are made, and those that are skipped."""

    def __init__(self) -> None:
        self.gain = 1.0
        """The steps of one machine that the present step is worth."""
        self.time = 0
        self.credit = 0.0
        self.updates = 0
        """Those in the optimizer's state."""
        self.surplus = 0.0
        """What these were worth beyond one step each."""

    @property
    def mean_gain(self) -> float:
        """The mean gain of the updates in the optimizer's state, and of the next one."""
        return 1 + (self.surplus + self.gain - 1) / (self.updates + 1)

    @property
    def forgetting(self) -> float:
        """The steps by which an optimizer's running means decay in the next update.

        Adam corrects its bias as if its present beta had always applied. Until that correction has faded, a step thus
        grows by the root of the gain over the mean gain so far, so a jump of the gain must be limited.
        """
        return min(self.gain, _LARGEST_JUMP * self.mean_gain)

    def count_step(self) -> None:
        """Count a step that has been made."""
        self.time += 1
        self.updates += 1
        self.credit += self.gain - 1
        self.surplus += self.gain - 1

    def skip(self, steps: int, most_credit: float) -> None:
        """Count steps that are skipped. Credit that can't be spent expires, or the schedule would jump later."""
        self.time += steps
        self.credit = min(max(0.0, self.credit - steps), most_credit)
