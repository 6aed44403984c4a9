"""The run's clock, which counts the steps that one machine would have needed.

A step of all workers is worth `gain` steps of one machine. The script itself counts one. The rest is credit, which
`quorate.split_work` spends by skipping whole iterations. So the clock ends at exactly one machine's number of steps.

Source: Johnson, Agrawal, Gu and Guestrin, "AdaScale SGD", ICML 2020.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from torch.optim import Adam, AdamW, Optimizer

from quorate.programs._rounds.messages import Cursor

_KEY = "quorate_clock"  # in the first parameter group, where PyTorch keeps unknown keys when it loads them
_STATE = ("time", "credit", "passes", "surplus")
_PARTS = 16  # of a step in which a gain is counted, since processors may round its measurement differently
_RESERVE = 0.18  # the share of a boost that the clock does not count if no gradient is noise
NO_GAIN = (
    "`quorate.split_work` shortens nothing here, and the passes over the data multiply. It needs both an optimizer"
    " whose rate can be raised, such as PyTorch's Adam, AdamW, or SGD with a momentum of 0.9, and a program that"
    ' measures the gain, such as "auto"'
)


def find_gain(boost: float, workers: float) -> float:
    """Return the steps of one machine that a streamed step is worth, given the factor of its learning rate.

    A long step equals several short ones only as far as their gradients are noise. The further the factor is below the
    number of workers, the less they are.
    """
    noise = min(1.0, boost / workers) if workers > 1 else 0.5  # a federation need not say how many it has
    return max(1.0, boost * (1 - _RESERVE * (1 - noise)))


class Share:
    """The part of each pass that a federation has given to this worker, which its processes divide.

    Args:
        count: The number of shares.
        rank: That of this process among the worker's `processes`.
    """

    def __init__(self, cursor: Cursor, count: int, rank: int, processes: int, clock: Clock) -> None:
        self.cursor = cursor
        self.clock = clock
        self._count = count
        self._rank = rank
        self._processes = processes

    def find_start(self, passes: int) -> tuple[int, int] | None:
        """Return this process's turn in a pass, and its items that are done; None if it has no part in that."""
        cursor = self.cursor
        if cursor.share >= self._count or cursor.passes > passes:
            return None
        return cursor.share * self._processes + self._rank + passes, cursor.taken if cursor.passes == passes else 0

    def advance(self, cursor: Cursor) -> None:
        """Note that an item has trained, unless it is of a share that this worker no longer has."""
        if cursor.share == self.cursor.share:
            self.cursor = max(cursor, self.cursor)


class Place(NamedTuple):
    """A process among those that share the data.

    Args:
        seed: One that is equal on all of them.
        is_fixed: Whether there are no others, and all pass each step.
        get_speeds: Returns the share of the steps that each process makes, for those that the others don't wait for.
        share: In a federation, its part of the first lap over the data.
    """

    number: int
    size: int
    seed: int
    is_fixed: bool = True
    get_speeds: Callable[[], Mapping[int, float]] = dict
    share: Share | None = None

    @property
    def is_known(self) -> bool:
        """Whether the others count on this process; a federation may have any number of further ones."""
        return self.is_fixed or (self.size > 1 and self.number < self.size)


class Clock:
    """Counts a script's steps, and those that it skips."""

    def __init__(self) -> None:
        self.is_used = False
        """Whether the script has begun a pass of `split_work`."""
        self.is_running = False
        """Whether it is within such a pass."""
        self.time = 0
        self.made = 0
        """The steps that this process has made itself."""
        self.passes = 0
        self.credit = 0.0
        self.surplus = 0.0
        """What the updates in the optimizer's state were worth beyond one step each."""
        self._updates = 0  # in that state
        self.due = 0.0
        """The time that the other workers have reached, if they don't wait for this one."""
        self.is_behind = False
        """Whether this worker has joined late, and the others have done the validations and saves up to `due`."""
        self.on_step: Callable[[], None] = lambda: None
        """Called after each step that the script makes."""
        self.missed = 0
        """The steps by which the clock was put forward to another process's, unknown to the script's schedulers."""
        self.was_read = False
        self.was_gain_read = False
        self.cursor: list[int] = []
        """How far an unfinished pass over a loader with a state is; see `Items`."""
        self._gains: dict[int, float] = {}

    @property
    def gain(self) -> float:
        """The steps of one machine that the last step was worth; the slowest optimizer decides."""
        return min(self._gains.values(), default=1.0)

    @property
    def mean_gain(self) -> float:
        """The mean gain of the updates in the optimizer's state, and of the next one."""
        return 1 + (self.surplus + self.gain - 1) / (self._updates + 1)

    def set_gain(self, optimizer: int, gain: float) -> None:
        """Note what an optimizer's next update is worth."""
        self._gains[optimizer] = max(1.0, round(gain * _PARTS) / _PARTS) if self.is_running else 1.0

    def count_step(self) -> None:
        """Count a step that the script has made."""
        self.time += 1
        self.made += 1
        self._updates += 1
        self.credit += self.gain - 1
        self.surplus += self.gain - 1
        self.on_step()

    def count_skippable(self) -> int:
        """Return the steps that the script may skip now."""
        return int(max(self.credit, self.due - self.time))

    def skip(self, steps: int, most_credit: float) -> None:
        """Count steps that the script skips. Credit that it can't spend expires, or the schedule would jump later."""
        self.time += steps
        self.credit = min(max(0.0, self.credit - steps), most_credit)

    def save(self, group: dict[str, Any]) -> None:
        """Write the state into an optimizer's first parameter group, or into its copy in a `state_dict`."""
        if self.is_used:
            group[_KEY] = {name: getattr(self, name) for name in _STATE} | {"updates": self._updates}
            if self.cursor:
                group[_KEY]["cursor"] = list(self.cursor)

    def load(self, optimizer: Optimizer) -> None:
        """Continue from the state in an optimizer, if it has one."""
        state = optimizer.param_groups[0].pop(_KEY, {})
        self.surplus = 0.0
        self.cursor = list(state.get("cursor", ()))
        self._updates = state.get("updates", 0)
        if isinstance(optimizer, Adam | AdamW):  # whose bias correction depends on it
            self._updates = int(next((each["step"] for each in optimizer.state.values() if "step" in each), 0))
        for name in state.keys() & _STATE:
            setattr(self, name, state[name])
