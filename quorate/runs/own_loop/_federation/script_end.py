"""Decides whether a script may run to its end after the run has ended, so that it validates and saves the last model.

A script that has skipped steps has as many left. They change nothing, but take their time. If that is too
long, its passes over a `DataLoader` are shortened; a script without any is left.
"""

from __future__ import annotations

import sysconfig
import traceback
from collections import deque
from enum import IntEnum
from itertools import pairwise
from pathlib import Path
from statistics import median

from quorate.runs.own_loop._federation.short_passes import ShortPasses

_LEAST_SECONDS = 30.0
_SHARE = 0.05  # of the worker's time in the run
_OVERRUN = 2  # times these seconds, after which a script is stopped whose validations or steps are more than foreseen
_TIMED = 5  # steps whose median time counts
_FURTHER_STEPS = 2  # beyond the run's length; a script may count from 0 to that, inclusive
_STEPS_OF_SHORT_PASS = 4  # at most; wrappers load a batch ahead


class Verdict(IntEnum):
    """What becomes of a script's loop."""

    GO_ON = 0
    HURRY = 1
    LEAVE = 2


class ScriptEnd:
    """The steps that a script makes after the run's end; all times are seconds on one clock.

    Args:
        joined: The time at which the worker has joined the run.
    """

    def __init__(self, joined: float) -> None:
        self._joined = joined
        self._ended: float | None = None
        self._times: deque[float] = deque(maxlen=_TIMED + 1)

    def judge(self, now: float, made: int, loaded: int, total: int, passes: ShortPasses | None) -> Verdict:
        """Return the verdict on the script's next step.

        Args:
            made: The steps that it has made.
            loaded: Those of a checkpoint from which it may have resumed.
            total: The length of the run.
            passes: The shortened passes, once it hurries.
        """
        if made >= total + _FURTHER_STEPS:
            return Verdict.LEAVE
        if self._ended is None:
            self._ended = now
        limit = max(_LEAST_SECONDS, _SHARE * (self._ended - self._joined))
        if now - self._ended > _OVERRUN * limit:
            return Verdict.LEAVE
        if passes is not None:
            return Verdict.HURRY if passes.steps < _STEPS_OF_SHORT_PASS * (passes.ended + 1) else Verdict.LEAVE
        self._times.append(now)
        if len(self._times) <= _TIMED:
            return Verdict.GO_ON
        seconds = median(after - before for before, after in pairwise(self._times))
        return Verdict.GO_ON if (total - made - loaded) * seconds <= limit else Verdict.HURRY


def find_script_line() -> str:
    """Return the innermost line of the present call that belongs to the script, not to a library."""
    libraries = [Path(__file__).parents[3], *map(Path, map(sysconfig.get_path, ("stdlib", "purelib", "platlib")))]
    for frame in reversed(traceback.extract_stack()):
        path = Path(frame.filename)
        if not frame.filename.startswith("<frozen") and not any(map(path.is_relative_to, libraries)):
            return f"{path.name}:{frame.lineno}"
    return "`optimizer.step()`"
