"""What a script is told of its time: the expected end, and the speed-up over one machine."""

from __future__ import annotations

from collections import deque
from math import ceil, sqrt
from statistics import median

from quorate.loops.script._clock import Clock
from quorate.loops.script._transport import Transport

_EARLY = 32  # steps before the first forecast
_NEWS = 1.5  # times the gain of the last forecast, from which on there is another one
_TIMED_EVERY = 8  # steps, later on; reading a time waits for a GPU
_KEPT = 33
_NO_GAIN = 1.1
_MANY, _SHORT_RUN = 8, 500  # workers, and their steps
_IDLE = 4.0  # machines for each one that counts, from which on half of them add little


def _format(seconds: float) -> str:
    if seconds < 120:
        return f"{seconds:.3g} s"
    if seconds < 7200:
        return f"{seconds / 60:.1f} min"
    return f"{seconds / 3600:.1f} h"


class TimeReport:
    """Estimates one machine's time as this worker's own, plus a typical step for each one that it has skipped."""

    def __init__(self, clock: Clock, transport: Transport) -> None:
        self._clock = clock
        self._transport = transport
        self._own_began = transport.read_own_seconds()
        self._first = (transport.now(), clock.made)
        self._step_seconds: deque[float] = deque(maxlen=_KEPT)
        self._mark: float | None = None
        self._skipped = 0
        self._sat_out = 0
        self._told_gain = 0.0
        self.steps_wait = False
        """Whether the script's own steps include a wait for the others."""

    def begin_steps(self) -> None:
        """Note that the script begins an iteration after a step."""
        is_timed = self._clock.made < _EARLY or self._clock.made % _TIMED_EVERY == 1
        self._mark = self._transport.read_own_seconds() if is_timed else None

    def sit_out(self) -> None:
        """Note that the script has left that iteration to faster workers."""
        self._mark = None
        self._sat_out += 1

    def end_steps(self, made: int, skipped: int) -> None:
        """Count the steps since `begin_steps`, and those that are skipped after them."""
        if self._mark is not None:
            self._step_seconds.append((self._transport.read_own_seconds() - self._mark) / made)
        if not self._clock.is_behind:  # otherwise, the run has done them before this worker came
            self._skipped += skipped

    def forecast(self, left: int | None, what: str) -> None:
        """Say when the run or a pass will end, given the steps that one machine would have left."""
        began, made_before = self._first
        made = self._clock.made - made_before
        gain = self._clock.gain
        if gain < _NEWS * self._told_gain or made < _EARLY or not self._step_seconds:
            return
        self._told_gain = gain
        text = f"step {self._clock.made}: a step of all workers counts as {gain:.1f} of one machine"
        if left is not None:
            seconds = left / gain * (self._transport.now() - began) / made
            text += f"; {what} in about {_format(seconds)}, not {_format(left * median(self._step_seconds))}"
        self._transport.log(text)

    def finish(self, own_ended: float, workers: int) -> None:
        """Say what the run has gained; `own_ended` is the script's own time before the last average."""
        made = self._clock.made - self._first[1]
        seconds = self._transport.now()
        if not self._step_seconds or seconds <= 0:
            return
        alone = own_ended - self._own_began + (self._skipped + self._sat_out) * median(self._step_seconds)
        gain = (made + self._skipped) / made
        has_own_data = self._transport.party.own is not None
        machine = "one such machine with the pooled data" if has_own_data else "this machine alone"
        text = (
            f"{made} steps did the work of {made + self._skipped} in {_format(seconds)}; {machine} would need"
            f" about {_format(alone)}: if the model is as good, a speed-up of {alone / seconds:.2f}"
        )
        if self.steps_wait:
            text += " at most, since the script's own collective calls count as this machine's time"
        may_spare = not has_own_data  # a party is there for its data
        if may_spare and alone < _NO_GAIN * seconds:
            text += ". One machine would do as well, or better"
        elif may_spare and workers > _IDLE * gain:
            text += f". More samples hardly help here, so {ceil(workers / 2)} machines would do about as well"
        if workers > _MANY and made < _SHORT_RUN:
            text += f". With over {_MANY} workers, so short a run may end a few percent worse than one machine's"
        if gain > _NO_GAIN:
            text += (
                f". If the model is worse, limit the gain, as by `max_gain={sqrt(gain):.1f}` in `quorate.distributed`"
            )
        self._transport.log(text)
