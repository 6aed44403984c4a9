"""Times a script's loop in a single process, and finds the parts of its time that workers can divide."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from statistics import median
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.device_time import Mark, mark, seconds_between
from quorate.loops.rehearsal.losses import StepLosses
from quorate.loops.script.backward import watch_backward
from quorate.loops.script.wrappers import _count_optimizer_steps

_PAUSE = 3.0  # times the usual wait for a step's first gradient, from which on the script has done something else


class PlainRun(NamedTuple):
    """A loop in a single process.

    Args:
        seconds: Its time within the `with`.
        step_seconds: The mean time of a step, without the warm-up, validations and saves.
        fixed_share: The share of that time which does not depend on the micro-batches.
        start_seconds: The processor's time before the first backward pass.
        loaded_steps: Those that the optimizer had made before it, as in a checkpoint.
    """

    seconds: float
    steps: int
    step_seconds: float
    fixed_share: float
    start_seconds: float
    loaded_steps: int
    loss: float

    @property
    def other_seconds(self) -> float:
        """The time outside the steps, which each worker spends, too."""
        return max(0.0, self.seconds - self.steps * self.step_seconds)


def find_step_seconds(steps: Sequence[Sequence[float]]) -> tuple[float, float]:
    """Return `step_seconds` and `fixed_share` of a `PlainRun`.

    Args:
        steps: For each step, the seconds up to the end of each backward pass, and then up to the end of its update.
    """
    steps = steps[1:] or steps  # the first one also loads and compiles code
    first = median(each[0] for each in steps)
    pauses = sum(each[0] - first for each in steps if each[0] > _PAUSE * first)
    seconds = (sum(map(sum, steps)) - pauses) / len(steps)
    fixed = median(each[-1] for each in steps)
    later = [part for each in steps for part in each[1:-1]]
    if later:  # what follows an update, such as a scheduler, delays the next step's first micro-batch
        fixed += max(0.0, first - median(later))
    return seconds, min(1.0, fixed / seconds)


class PlainRecorder:
    """Follows the steps of an optimizer, without waiting for a GPU."""

    def __init__(self, optimizer: torch.optim.Optimizer, device: torch.device) -> None:
        self._optimizer = optimizer
        self._device = device
        self._losses = StepLosses()
        self._marks: list[list[Mark]] = [[mark(device)]]  # by step: its start, its backward passes' ends, and its end
        self._began = time.thread_time()
        self._start_seconds = 0.0
        self._loaded_steps = 0

    @contextmanager
    def watch(self) -> Iterator[None]:
        """Record the steps within this context."""
        hook = self._optimizer.register_step_post_hook(lambda *_: self._end_step())
        with hook, watch_backward(self._follow_backward), self._losses.watch_scalers():
            yield

    @contextmanager
    def _follow_backward(self, losses: Sequence[Tensor], keeps_graph: bool) -> Iterator[None]:
        if not self._start_seconds:
            self._start_seconds = time.thread_time() - self._began
            self._loaded_steps = _count_optimizer_steps(self._optimizer)
        self._losses.add(len(self._marks) - 1, losses)
        yield
        self._marks[-1].append(mark(self._device))

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _end_step(self) -> None:
        if len(self._marks[-1]) > 1:  # a subclass's `step` may call that of its base, which runs the hooks, too
            self._marks[-1].append(mark(self._device))
            self._marks.append(self._marks[-1][-1:])

    def finish(self) -> PlainRun:
        """Return the run that has just ended."""
        seconds = seconds_between(self._marks[0][0], mark(self._device))
        steps = [[seconds_between(*pair) for pair in pairwise(each)] for each in self._marks[:-1]]
        step_seconds, fixed_share = find_step_seconds(steps) if steps else (0.0, 0.0)
        loss = self._losses.average_last(len(steps))
        return PlainRun(seconds, len(steps), step_seconds, fixed_share, self._start_seconds, self._loaded_steps, loss)
