"""A script's clock, which travels in its optimizer's state, and its place among those that share the data."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor
from torch.optim import Optimizer

from quorate.core.torch_internals import count_writes
from quorate.loops.script.distributed_checkpoints import CLOCK_KEY
from quorate.programs.rounds.messages import Cursor
from quorate.programs.scaling.clock import WorkClock, round_gain
from quorate.training.outlook import Outlook

_STATE = ("time", "credit", "passes", "surplus")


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
        # The shares don't depend on the number of processes, which may differ between the workers.
        turn = (cursor.share + passes) % self._count + self._count * self._rank
        return turn, cursor.taken // self._processes if cursor.passes == passes else 0

    def advance(self, cursor: Cursor) -> None:
        """Note that an item of each process has trained, unless it is of a share that this worker no longer has."""
        cursor = cursor._replace(taken=cursor.taken * self._processes)
        if cursor.share == self.cursor.share:
            self.cursor = max(cursor, self.cursor)


class Place(NamedTuple):
    """A process among those that share the data.

    Args:
        seed: One that is equal on all of them.
        is_fixed: Whether there are no others, and all pass each step.
        get_speeds: Returns the share of the steps that each process makes, for those that the others don't wait for.
        share: In a federation, its part of the first lap over the data.
        shard: Its number among the processes of a sharded model, which have one place, but different data.
    """

    number: int
    size: int
    seed: int
    is_fixed: bool = True
    get_speeds: Callable[[], Mapping[int, float]] = dict
    share: Share | None = None
    shard: int = 0

    @property
    def is_known(self) -> bool:
        """Whether the others count on this process; a federation may have any number of further ones."""
        return self.is_fixed or (self.size > 1 and self.number < self.size)


def _find_counter(optimizer: Optimizer) -> Any:
    """Return an optimizer's own count of its steps; None if it has none, like SGD."""
    return next((each["step"] for each in optimizer.state.values() if isinstance(each, dict) and "step" in each), None)


def _count_loaded_steps(optimizer: Optimizer) -> int:
    """Return the steps of an optimizer that continues from a checkpoint; 0 if it has made them in this process."""
    counter = _find_counter(optimizer)
    if counter is None:
        return 0
    is_own = isinstance(counter, Tensor) and count_writes(counter) >= int(counter)  # each step adds to it in place
    return 0 if is_own else int(counter)


class Clock(WorkClock):
    """Counts a script's steps, and those that `quorate.split_work` saves."""

    def __init__(self) -> None:
        super().__init__()
        self.is_used = False
        """Whether the script has begun a pass of `split_work`."""
        self.is_running = False
        """Whether it is within such a pass."""
        self.made = 0
        """The steps that this process has made itself."""
        self.passes = 0
        self.pass_length = 0
        """The iterations of the last pass that has come to its end."""
        self.due = 0.0
        """The time that the other workers have reached, if they don't wait for this one."""
        self.is_behind = False
        """Whether this worker has joined late, and the others have done the validations and saves up to `due`."""
        self.on_step: Callable[[], None] = lambda: None
        """Called after each step that the script makes."""
        self.missed = 0
        """The steps by which the clock was put forward to another process's, unknown to the script's schedulers."""
        self.was_loaded = False
        """Whether it continues from a checkpoint."""
        self.unclocked_steps = 0
        """The steps of an optimizer that was loaded without a clock, as from a checkpoint of one machine."""
        self.was_read = False
        self.cursor: list[int] = []
        """How far an unfinished pass over a loader with a state is; see `Items`."""
        self.outlook = Outlook()
        self._gains: dict[int, float] = {}

    def set_gain(self, optimizer: int, gain: float) -> None:
        """Note what an optimizer's next update is worth; the slowest optimizer decides."""
        self._gains[optimizer] = round_gain(gain) if self.is_running else 1.0
        self.gain = min(self._gains.values())

    def count_step(self) -> None:
        """Count a step that the script has made."""
        super().count_step()
        self.made += 1
        self.on_step()

    def read(self, steps: int) -> int:
        """Return the time, given the steps that a transport has counted, which are right for a loop without a clock."""
        if self.is_used:
            return self.time
        if self.time <= self.made:
            return steps
        return max(self.time, steps) if self.was_loaded else self.time  # a checkpoint may have both counts

    def count_skippable(self, kept: int = 0) -> int:
        """Return the steps that the script need not compute now, if some credit is kept for later."""
        return int(max(self.credit - kept, self.due - self.time))

    def save(self, group: dict[str, Any], optimizer: Optimizer | None = None) -> None:
        """Write the state into an optimizer's first parameter group, or into its copy in a `state_dict`."""
        if not self.is_used and not self.was_loaded:
            return
        state = {name: getattr(self, name) for name in _STATE} | {"updates": self.updates}
        if self.cursor:
            state["cursor"] = list(self.cursor)
        if optimizer is not None and (counter := _find_counter(optimizer)) is not None:
            state["counter"] = int(counter)
        group[CLOCK_KEY] = state

    def describe_loaded(self) -> dict[str, Any]:
        """Return what all processes share of a clock that continues from a checkpoint; nothing for any other."""
        return {name: getattr(self, name) for name in _STATE} if self.was_loaded else {}

    def adopt(self, loaded: Sequence[Mapping[str, Any]]) -> None:
        """Continue from the first of all processes' results of `describe_loaded`, if any has loaded a clock."""
        state = next(filter(None, loaded), None)
        if state is None:
            return
        self.was_loaded = True
        self.unclocked_steps = 0
        for name in _STATE:
            setattr(self, name, state[name])

    def continue_unclocked(self) -> None:
        """Take the `unclocked_steps` for one machine's, which are worth one step each."""
        self.time = self.unclocked_steps
        self.credit = 0.0
        self.unclocked_steps = 0
        self.was_loaded = True

    def load(self, optimizer: Optimizer) -> None:
        """Continue from the state in an optimizer, if it has one."""
        has_clock = CLOCK_KEY in optimizer.param_groups[0]
        self.restore(optimizer.param_groups[0], optimizer)
        if has_clock:
            self.unclocked_steps = 0
        elif not self.was_loaded and not self.made:
            self.unclocked_steps = _count_loaded_steps(optimizer)

    def restore(self, holder: dict[str, Any], optimizer: Optimizer) -> None:
        """Take the result of `save` out of a dictionary, and continue from it."""
        state = holder.pop(CLOCK_KEY, {})
        # The optimizer's own count comes first, since its bias correction depends on that.
        counter = _find_counter(optimizer)
        self.updates = int(state.get("updates", 0) if counter is None else counter)
        self.surplus = state.get("surplus", 0.0)
        if self.is_running and self.made:  # the script goes back to an earlier model, but its loop goes on
            return
        self.was_loaded |= bool(state)
        if state:  # a loop loads the optimizer once more, without a clock, to give each process its own state
            self.cursor = list(state.get("cursor", ()))
        for name in state.keys() & _STATE:
            if name != "passes" or not self.is_running:
                setattr(self, name, state[name])
        # One machine may have trained on since, and has saved the clock as it found it.
        later_steps = _count_loaded_steps(optimizer) - state.get("counter", self.updates)
        if later_steps > 0:
            self.time += later_steps
            self.cursor = []
