"""Advances a script's learning rate schedulers by the steps that its worker has skipped.

A scheduler may be called in each step, or in each epoch. So workers measure its `rate`, the calls for each step, and a
newcomer learns it from the server, with the `origin`: the scheduler's position at step 0.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from quorate.engines.own_loop.wrappers import _INNER_OPTIMIZERS, _find_instances
from quorate.programs._rounds.scripts import SCHEDULERS


def _find_schedulers(optimizers: Sequence[Optimizer]) -> list[Any]:
    """Return the outermost schedulers of optimizers, in the same order on all workers."""
    instances = sorted(_find_instances(LRScheduler), key=lambda each: type(each).__name__)
    inner = {id(part) for each in instances for part in getattr(each, "_schedulers", ())}
    found = []
    for optimizer in optimizers:
        for each in instances:
            own = getattr(each, "optimizer", None)
            if id(each) not in inner and optimizer in (own, *(getattr(own, name, None) for name in _INNER_OPTIMIZERS)):
                found.append(each)
    return [each for each in found if not isinstance(each, ReduceLROnPlateau)][:SCHEDULERS]


def _get_position(scheduler: Any) -> int:
    if hasattr(scheduler, "last_epoch"):
        return int(scheduler.last_epoch)
    return sum(map(_get_position, getattr(scheduler, "_schedulers", ())[:1]))


class Schedules:
    """The schedulers of some optimizers, as they are just before the first step.

    Args:
        is_first: Whether that is the first step of the run.
        warn: Shows a warning once.
    """

    def __init__(self, optimizers: Sequence[Optimizer], is_first: bool, warn: Callable[[str], None]) -> None:
        self._optimizers = optimizers
        self._warn = warn
        self.schedulers = _find_schedulers(optimizers)
        self._starts = [_get_position(each) for each in self.schedulers]
        self._added = [0] * len(self.schedulers)
        self._calls = [0] * len(self.schedulers)
        self._learning_rates = self._read_learning_rates()
        self.pace: dict[str, float] = {}
        """The rate and the origin of each scheduler, as far as they are known."""
        if is_first:
            self.pace = {f"origin {number}": each for number, each in enumerate(self._starts)}

    def _read_learning_rates(self) -> list[float]:
        return [float(group["lr"]) for optimizer in self._optimizers for group in optimizer.param_groups]

    def catch_up(self, made: int, skipped: int, known: Mapping[str, float]) -> None:
        """Measure the schedulers after `made` steps of this worker, and call them for its `skipped` steps."""
        self.pace = {**known, **self.pace}
        for number, scheduler in enumerate(self.schedulers):
            position = self._starts[number] + self._added[number]
            calls = _get_position(scheduler) - position
            if calls > self._calls[number]:
                if skipped > made and f"rate {number}" not in self.pace:
                    self._warn(
                        f"no other worker has this scheduler, so its learning rate was that of step 0 in {made} steps"
                    )
                self._calls[number] = calls
                self.pace[f"rate {number}"] = calls / made
            due = self.pace.get(f"origin {number}", 0) + skipped * self.pace.get(f"rate {number}", 0)
            last = getattr(scheduler, "total_steps", math.inf) - calls  # `OneCycleLR` raises after it
            missing = math.floor(min(due + 1e-6, last - 1)) - position
            if skipped and missing > 0:
                self._added[number] += missing
                with warnings.catch_warnings(action="ignore"):  # about calls before `optimizer.step()`
                    for _ in range(missing):
                        scheduler.step()

    def warn_if_set_by_hand(self) -> None:
        """Warn if the learning rate changes without a scheduler that could be advanced."""
        if not self.schedulers and self._read_learning_rates() != self._learning_rates:
            self._warn(
                "this worker has skipped steps of the run, but its learning rate changes without a scheduler that"
                " counts steps; use one of `torch.optim.lr_scheduler`, or compute the rate from `loop.steps`"
            )

    def are_exhausted(self) -> bool:
        """Return whether a schedule has passed its end, after which the rate would be negative, or its call fail."""
        has_ended = any(_get_position(each) >= getattr(each, "total_steps", math.inf) for each in self.schedulers)
        return has_ended or (bool(self.schedulers) and min(self._read_learning_rates()) < 0)
