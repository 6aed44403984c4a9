"""Decides whether a script may run to its end after the run has ended, so that it validates and saves the last model.

A script that has skipped steps has as many left. They change nothing, but take their time. If that is too
long, its passes over a `DataLoader` are shortened; a script without any is left.
"""

from __future__ import annotations

import sysconfig
import traceback
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack
from enum import IntEnum
from itertools import pairwise
from pathlib import Path
from statistics import median

import torch

from quorate.core.warning_kinds import Expense
from quorate.loops.federation.worker.short_passes import ShortPasses
from quorate.loops.node.team import Team

_LEAST_SECONDS = 30.0
_SHARE = 0.05  # of the worker's time in the run
_OVERRUN = 2  # times these seconds, after which a script is stopped whose validations or steps are more than foreseen
_TIMED = 5  # steps whose median time counts
_FURTHER_STEPS = 2  # beyond the run's length; a script may count from 0 to that, inclusive
_STEPS_OF_SHORT_PASS = 4  # at most; wrappers load a batch ahead


class _Verdict(IntEnum):
    """What becomes of a script's loop."""

    GO_ON = 0
    HURRY = 1
    LEAVE = 2


class _Allowance:
    """The time for a script's steps after the run's end; all times are seconds on one clock.

    Args:
        joined: The time at which the worker has joined the run.
    """

    def __init__(self, joined: float) -> None:
        self._joined = joined
        self._ended: float | None = None
        self._times: deque[float] = deque(maxlen=_TIMED + 1)

    def judge(self, now: float, made: int, loaded: int, total: int, passes: ShortPasses | None) -> _Verdict:
        """Return the verdict on the script's next step.

        Args:
            made: The steps that it has made.
            loaded: Those of a checkpoint from which it may have resumed.
            total: The length of the run.
            passes: The shortened passes, once it hurries.
        """
        if made >= total + _FURTHER_STEPS:
            return _Verdict.LEAVE
        if self._ended is None:
            self._ended = now
        limit = max(_LEAST_SECONDS, _SHARE * (self._ended - self._joined))
        if now - self._ended > _OVERRUN * limit:
            return _Verdict.LEAVE
        if passes is not None:
            return _Verdict.HURRY if passes.steps < _STEPS_OF_SHORT_PASS * (passes.ended + 1) else _Verdict.LEAVE
        self._times.append(now)
        if len(self._times) <= _TIMED:
            return _Verdict.GO_ON
        seconds = median(after - before for before, after in pairwise(self._times))
        return _Verdict.GO_ON if (total - made - loaded) * seconds <= limit else _Verdict.HURRY


class RunEnded(SystemExit):
    """Leaves a loop that has too many steps left; the `with` catches it, and `except Exception` does not."""


class ScriptEnd:
    """Takes the processes of a worker through the steps that their script makes after the run's end.

    Args:
        now: The clock of the first process, which decides for all; None on the others.
        stack: Undoes the changes of loaders when it is closed.
    """

    def __init__(self, team: Team, now: Callable[[], float] | None, stack: ExitStack) -> None:
        self._team = team
        self._now = now
        self._allowance = None if now is None else _Allowance(now())
        self._undo = stack.enter_context(ExitStack())
        self._passes: ShortPasses | None = None

    @property
    def cut_passes(self) -> int:
        """The passes over the training data that have been cut short."""
        return 0 if self._passes is None else self._passes.ended

    def count_step(self) -> None:
        """Note that the script has made a step."""
        if self._passes is not None:
            self._passes.steps += 1

    def allow_step(self, made: int, loaded: int, total: int) -> bool:
        """Return whether the script may make another step; see `_Allowance.judge` for the arguments."""
        verdict = _Verdict.LEAVE
        if self._allowance is not None and self._now is not None:
            verdict = self._allowance.judge(self._now(), made, loaded, total, self._passes)
        verdict = _Verdict(self._team.follow_numbers([int(verdict)])[0])
        if verdict == _Verdict.HURRY and self._passes is None:
            self._passes = ShortPasses()
            self._undo.enter_context(self._passes.shorten())
        return verdict != _Verdict.LEAVE

    def describe_cut_passes(self, made: int) -> Expense:
        """Return the warning for a script that has reached its end with `made` steps, in shortened passes."""
        return Expense(
            f"the run ended before the script's loop, so {self.cut_passes} passes over the training data were cut"
            " short. What it does after each epoch has seen the final model; what it does after a number of steps"
            f" above {made} has not run, and its last training losses are of few batches"
        )


def describe_interruption(line: str, made: int, total: int, is_enclosed: bool) -> str:
    """Return what has not run of a loop that is left at a line, and where the model is.

    Args:
        is_enclosed: Whether the script goes on after a `with`.
    """
    text = (
        f"the run has ended after step {total}, and the script's loop is left at {line} after {made} steps of its own,"
        " so its later validations and saves have not run"
    )
    place = "the server has the final model in `parameters.safetensors`"
    if is_enclosed:
        return f"{text}; {place}, and so has `model` after the `with`, where the script goes on"
    return (
        f"QuorateError: {text}, nor has the code after the loop; {place}\nhint: leave the loop when `loop.is_over`,"
        " or use `with quorate.distributed(...):`, after which the script goes on"
    )


def find_script_line() -> str:
    """Return the innermost line of the present call that belongs to the script, not to a library."""
    libraries = [Path(__file__).parents[3], Path(torch.__file__).parent, Path(sysconfig.get_path("stdlib"))]
    for frame in reversed(traceback.extract_stack()):
        path = Path(frame.filename)
        is_installed = not {"site-packages", "dist-packages"}.isdisjoint(path.parts)
        if not (is_installed or frame.filename.startswith("<frozen") or any(map(path.is_relative_to, libraries))):
            return f"{path.name}:{frame.lineno}"
    return "`optimizer.step()`"
