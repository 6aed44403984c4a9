"""What a script is told of its time: the expected end, and the speed-up over one machine."""

from __future__ import annotations

from collections import deque
from math import ceil, sqrt
from statistics import median

from quorate.loops.script.clock import Clock
from quorate.loops.step.transport import Processes
from quorate.programs.common.status import describe_duration, format_seconds

_WARM_UP = 4  # steps that also load and compile code; as many more give the first duration of a step
_EARLY = 32  # steps before the first forecast with a gain
_NEWS = 1.5  # times the gain of the last forecast, from which on there is another one
_TIMED_EVERY = 8  # steps, later on; reading a time waits for a GPU
_KEPT = 33
_NO_GAIN = 1.1
_MANY, _SHORT_RUN = 8, 500  # workers, and their steps
_IDLE = 4.0  # machines for each one that counts, from which on half of them add little


class TimeReport:
    """Estimates one machine's time as this worker's own, plus a typical step for each one that it has not computed."""

    def __init__(self, clock: Clock, processes: Processes, has_own_data: bool = False) -> None:
        self._clock = clock
        self._processes = processes
        self._has_own_data = has_own_data
        self._own_began = processes.read_own_seconds()
        self._first = (processes.now(), clock.made)
        self._step_seconds: deque[float] = deque(maxlen=_KEPT)
        self._repeat_seconds: deque[float] = deque(maxlen=_KEPT)
        self._repeated = 0  # steps that the script has gone through without computing them
        self._warm: tuple[float, int] | None = None  # the time and the steps at the end of the warm-up
        self._mark: float | None = None
        self._skipped = 0
        self._missed = 0  # steps that the run has done while this worker was away
        self._sat_out = 0
        self._left_out = 0.0  # the parts of its steps that other workers have computed, in steps
        self._share = 1.0  # of one machine's batch, in the last step
        self._spared = 0.0  # the time that those shares have saved, in steps of one machine
        self._told_gain = 0.0
        self.figures: dict[str, float] = {}
        """Those of the last line, for the summary."""
        self.steps_wait = False
        """Whether the script's own steps include a wait for the others."""
        self.shares_cpu = False
        """Whether other processes of the run compute on the same CPU, and so make this one's steps longer."""
        self.may_gain = True
        """False if the run is meant to make all steps of one machine, so that a speed-up says nothing."""
        self.came_too_late = False
        """Whether the run had ended before the first pass, so that this worker's steps count for nothing."""

    def begin_steps(self) -> None:
        """Note that the script begins an iteration after a step."""
        is_timed = self._clock.made < _EARLY or self._clock.made % _TIMED_EVERY == 1
        self._mark = self._processes.read_own_seconds() if is_timed else None

    def end_repeat(self, steps: int, were_made: bool) -> None:
        """Count the steps since `begin_steps`, which were repeats; `were_made`: faster workers have made them."""
        if self._mark is not None and steps:
            self._repeat_seconds.append((self._processes.read_own_seconds() - self._mark) / steps)
        self._mark = None
        self._repeated += steps
        self._sat_out += steps * were_made
        if not were_made and self._clock.is_behind:
            self._missed += steps
        elif not were_made:
            self._skipped += steps

    def end_steps(self, made: int, skipped: int, share: float = 1.0, time_share: float = 1.0) -> None:
        """Count the steps since `begin_steps`, and those that are skipped after them.

        Args:
            share: That of one machine's batch which this process has computed, in `time_share` of its time.
        """
        if self._mark is not None:
            self._step_seconds.append((self._processes.read_own_seconds() - self._mark) / made / time_share)
        self._share = share
        self._left_out += made * (1 - share)
        self._spared += made * (1 - time_share)
        if self._clock.is_behind:
            self._missed += skipped
        else:
            self._skipped += skipped

    def forecast(self, left: int | None, span: str) -> None:
        """Estimate a time, such as `EPOCH_TIME`, given the steps that one machine would make in it."""
        if self.came_too_late:
            return
        self._clock.outlook.span = span
        self._clock.outlook.work = left
        began, made_before = self._first
        made = self._clock.made - made_before
        if made >= _WARM_UP and not self._clock.outlook.was_timed:
            self._tell_duration(made)
        gain = self._clock.gain
        if not self.may_gain or gain < _NEWS * self._told_gain or made < _EARLY or not self._step_seconds:
            return
        self._told_gain = gain
        text = f"step {self._processes.get_step()}: each step now does the work of {gain:.1f} steps"
        if self._share < 1:
            less = gain / self._share
            text = f"step {self._processes.get_step()}: this worker now computes {less:.1f} times fewer gradients"
        if left is not None:
            seconds = left / gain * (self._processes.now() - began) / made
            alone = left * median(self._step_seconds)
            text += f". Estimated {span}: {format_seconds(seconds)} (one machine: {format_seconds(alone)})"
        self._processes.log(text)

    def _tell_duration(self, made: int) -> None:
        """Say how long a step takes, once that is measured. Only `auto` in a process group says so by itself."""
        if self._warm is None:
            self._warm = (self._processes.now(), made)
        began, made_before = self._warm
        if made < made_before + _WARM_UP:
            return
        seconds = (self._processes.now() - began) / (made - made_before)
        duration = describe_duration(seconds, self._clock.outlook, saves_steps=self.may_gain and self._share == 1)
        self._processes.log(f"step {self._processes.get_step()}: a step takes {duration}")
        self._clock.outlook.was_timed = True

    def finish(self, own_ended: float, workers: int, is_cut_off: bool = False, is_exact: bool = False) -> None:
        """Say what the run has gained.

        Args:
            own_ended: The script's own time before the last average.
            is_cut_off: Whether the loop has ended long before the run would have, so that a speed-up means nothing.
            is_exact: Whether the workers have made one machine's steps.
        """
        made = self._clock.made - self._first[1]
        seconds = self._processes.now()
        if self.came_too_late or not self._step_seconds or seconds <= 0:
            return
        text = f"{made} steps did the work of {made + self._skipped} in {format_seconds(seconds)}"
        if not self.may_gain:
            text = f"{made} steps in {format_seconds(seconds)}"
        computed = made - self._left_out
        if computed <= made - 1:
            text += f", and this worker computed {computed / made:.0%} of the gradients"
        if self._clock.was_loaded:
            text = f"since the checkpoint, {text}"
        missed = self._missed
        if missed and not self.may_gain:  # the steps with which it has caught up look like a gain
            missed += self._skipped
        if missed and self._has_own_data:  # whose earlier process may have had a part in them
            text += f"; the run had done the work of {missed} more steps before this process came"
        elif missed:
            text += f"; the other workers did the work of {missed} more steps without this one"
        if is_cut_off or not self.may_gain:
            self._processes.log(f"{'stopped early' if is_cut_off else 'finished'}: {text}")
            return
        saved = self._skipped + self._sat_out + self._spared
        alone = own_ended - self._own_began + saved * median(self._step_seconds)
        alone -= self._repeated * median(self._repeat_seconds or [0.0])
        gain = (made + self._skipped) / computed
        unit = "process" if self._processes.shards == 1 else "node"
        baseline = f"One {unit} with the pooled data" if self._has_own_data else f"One {unit} alone"
        self.figures = {"seconds": seconds, "one_machine_seconds": alone, "speed_up": alone / seconds}
        text = (
            f"finished: {text}. {baseline} would need about {format_seconds(alone)}. That is a speed-up of"
            f" {alone / seconds:.2f}"
        )
        if self.steps_wait:
            text += " at most, since that estimate includes the waiting in the script's own collective calls"
        elif self.shares_cpu:
            text += " at most, since that estimate comes from steps in which the workers shared this computer's CPU"
        elif not is_exact:
            text += " at most, since the work of a step is an estimate"
        may_spare = not self._has_own_data  # a party is there for its data
        if may_spare and alone < _NO_GAIN * seconds:
            text += f". One {unit} would be about as fast, or faster"
        elif may_spare and workers > _IDLE * gain:
            text += f". More batches per step hardly help here, so {ceil(workers / 2)} workers would do about as well"
        if workers > _MANY and made < _SHORT_RUN and not is_exact:
            text += f". With over {_MANY} workers, so short a run may end a few percent worse than one machine's"
        if gain > _NO_GAIN and not is_exact:
            text += f". If the model is worse, set `max_gain={sqrt(gain):.1f}`, which limits the work of a step"
        self._processes.log(text)
