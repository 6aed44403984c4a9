"""Observes in a loop's first steps what its body advances, and so misses the iterations that are skipped.

An observation only leads to a warning, and changes nothing.
"""

from __future__ import annotations

import inspect
import sys
from collections import defaultdict
from collections.abc import Sequence
from os.path import basename
from types import FrameType
from typing import Any

import numpy as np
import torch
from torch import Tensor

from quorate.core.library_files import is_library_file
from quorate.loops.script.averages import AverageWatch
from quorate.loops.source.statements import find_first_target, find_loop
from quorate.loops.source.variables import Variable, list_consumers, list_variables, read_names
from quorate.loops.step.watched import WatchedScript
from quorate.loops.work.own_averages import UpdateWatch
from quorate.loops.work.own_counts import WEIGHT, Finding, Growth, explain_counts
from quorate.loops.work.repeated_calls import RepeatedCalls
from quorate.loops.work.step_sums import explain_step_sums
from quorate.loops.work.stops import make_evaluator
from quorate.loops.work.weights import Weight
from quorate.training.script import NOT_YET_KNOWN

_STEPS = 4  # in which numbers are compared
_SAID = "__quorate_warnings__"
_LARGEST = 16  # entries of a tensor that may hold sums
_POOLED_LENGTH = (
    ". An epoch covers all parties' data, so also divide by `len(quorate.split_work(loader))`, not by `len(loader)`"
)


def _read_number(value: Any) -> float | None:
    """Return the magnitude of what may be a counter or a sum; a list has its length."""
    kind = type(value)
    if kind is list:
        return len(value)
    if kind in (int, float) or issubclass(kind, np.integer | np.floating):
        return value  # type: ignore[no-any-return]
    if kind is np.ndarray and value.size <= _LARGEST and value.dtype.kind in "iuf":
        return float(value.sum())
    if kind is Tensor and value.numel() <= _LARGEST and value.layout == torch.strided and not value.is_meta:
        return float(value.detach().sum().real)
    return None


def _find_growth(changes: Sequence[tuple[float, float]], is_list: bool) -> Growth | None:
    """Return how a variable grows, given its values before and after some steps; None if it falls."""
    increments = [after - before for before, after in changes]
    if len(set(increments)) == 1 and increments[0] >= 1 and increments[0] % 1 == 0:
        return Growth(int(increments[0]), is_list)
    rises = sum(abs(after) > abs(before) for before, after in changes)
    falls = sum(abs(after) < abs(before) for before, after in changes)  # as when a log resets a sum
    return Growth(0, is_list, is_steady=2 * rises >= len(changes)) if falls <= 1 else None


class BodyWatch:
    """Watches one `for` statement of a script.

    Args:
        has_counts: Whether its passes yield the counts of one machine.
        has_own_data: Whether its passes are longer than the script's loader, as a party's are.
    """

    def __init__(
        self, script: WatchedScript, weight: Weight, calls: RepeatedCalls, has_counts: bool, has_own_data: bool = False
    ) -> None:
        self._has_own_data = has_own_data
        self._calls = calls
        self._has_counts = has_counts
        self._clock = script.clock
        self._weight = weight
        self._averages = AverageWatch(script.model)
        self._updates: list[UpdateWatch] = []
        self._numbers: dict[tuple[int, Variable], float] = {}
        self._lists: set[tuple[int, Variable]] = set()
        self._changes: dict[tuple[int, Variable], list[tuple[float, float]]] = defaultdict(list)
        self._steps = 0
        self._of_micro_batches: set[tuple[int, Variable]] = set()  # those that an iteration without a step has changed
        self._step_sums: list[str] = []
        self.warnings: list[str] = []
        self.has_advised_weight = False
        """Whether the script is told to add `iteration_weight` to one of its variables."""
        self.obstacle = NOT_YET_KNOWN
        """Why a slow process must run all iterations; "" if it need not."""

    def begin_pass(self) -> None:
        """Read the variables, which the script may have reset."""
        if self._steps < _STEPS:
            self._numbers = self._read_numbers(self._list_frames())
        self._follow_updates()

    def end_pass(self) -> None:
        """Release the script's frame."""
        for each in self._updates:
            each.stop()

    def end_micro_batch(self) -> None:
        """Note the variables that an iteration without a step has changed."""
        if self._steps < _STEPS:
            numbers = self._read_numbers(self._list_frames())
            self._of_micro_batches |= {key for key, each in numbers.items() if each != self._numbers.get(key)}

    def warn_of_step_sums(self) -> None:
        """Name the sums over one step's micro-batches, now that these are divided."""
        while self._step_sums:
            self._warn(self._step_sums.pop(0), self._list_frames()[-1])

    def end_step(self) -> None:
        """Compare the variables with those after the last step."""
        self._steps += 1
        if self._steps <= _STEPS:
            self._compare_numbers(self._list_frames())
        self._watch_averages()

    def _warn(self, text: str, frame: FrameType) -> None:
        """Warn once for a script, which may run its loop in many contexts; its module remembers that, as for Python."""
        said = frame.f_globals.setdefault(_SAID, set())
        if text not in said:
            said.add(text)
            self.warnings.append(text)

    def _list_frames(self) -> list[FrameType]:
        # Kept frames would keep the pass alive after a `break`.
        return [each for each in list_consumers(sys._getframe()) if not is_library_file(each.f_code.co_filename)]

    def _read_numbers(self, frames: Sequence[FrameType]) -> dict[tuple[int, Variable], float]:
        numbers = {}
        for depth, frame in enumerate(frames):
            for variable, value in list_variables(frame):
                is_of_loader = hasattr(variable.holder, "__iter__")  # which rightly counts what it has loaded
                number = None if is_of_loader else _read_number(value)
                if number is not None:
                    numbers[depth, variable] = number
                if type(value) is list:
                    self._lists.add((depth, variable))
        return numbers

    def _compare_numbers(self, frames: Sequence[FrameType]) -> None:
        before = self._numbers
        self._numbers = self._read_numbers(frames)
        for key in self._numbers.keys() & before.keys():
            self._changes[key].append((before[key], self._numbers[key]))
        if self._steps < _STEPS:
            return
        findings = [each for depth, frame in enumerate(frames) for each in self._explain(depth, frame)]
        for each in findings:
            text = f"{each.subject} {each.problem}"
            if self._has_own_data and each.needs_weight and "len(" in each.problem:
                text += _POOLED_LENGTH
            self._warn(text, frames[-1])
        self.has_advised_weight = any(each.needs_weight for each in findings)
        deciding = [each.subject for each in findings if each.decides]
        self.obstacle = f"{deciding[0]} needs every iteration" if deciding else ""

    def _explain(self, depth: int, frame: FrameType) -> list[Finding]:
        grown = {}
        values = read_names(frame)
        for (its_depth, variable), changes in self._changes.items():
            # The first step may begin from what the last pass has left, or end an incomplete accumulation.
            growth = _find_growth(changes[1 - _STEPS :], (depth, variable) in self._lists)
            is_kept_right = self._calls.advances(values.get(variable.root), variable.text.partition(".")[2])
            if its_depth == depth and growth is not None and len(changes) > 1 and not is_kept_right:
                grown[variable] = growth
        code = find_loop(frame)
        local_names = (*frame.f_code.co_varnames, *frame.f_code.co_cellvars)
        if code is not None:
            rising = {each for each, growth in grown.items() if growth.increment or growth.is_steady}
            changed = [each.text for at, each in self._of_micro_batches if at == depth and each not in rising]
            self._step_sums += explain_step_sums(code, changed)
            return explain_counts(code, grown, local_names, make_evaluator(frame))
        if self._weight.was_read:
            return []
        problem = (
            f"in {basename(frame.f_code.co_filename)} counts too few iterations, since `split_work` skips some;"
            f" multiply what it adds by `{WEIGHT}`"
        )
        counters = [each for each, growth in grown.items() if growth.increment and not growth.is_list]
        if frame.f_code.co_flags & inspect.CO_GENERATOR:  # the loop that takes its items judges the global variables
            counters = [each for each in counters if each.root in local_names]
        count = find_first_target(frame) if self._has_counts else ""
        names = [each.text for each in counters if each.text == each.root != count]
        return [Finding(f"`{each}`", problem, decides=True, needs_weight=True) for each in names]

    def _list_names(self) -> list[tuple[str, Any]]:
        return [each for frame in reversed(self._list_frames()) for each in read_names(frame).items()]

    def _watch_averages(self) -> None:
        """Find moving averages, and then their updates."""
        for update in [each for each in self._updates if each.is_done]:
            update.stop()
            self._updates.remove(update)
            # A script may raise its decay to the power of the gain.
            if not self._clock.was_gain_read and (text := update.describe()):
                self._warn(text, self._list_frames()[-1])
        for copy in self._averages.end_step(self._list_names):
            if not copy.is_repeated:
                code = find_loop(self._list_frames()[-1])
                self._updates.append(UpdateWatch(copy.name, self._averages, code, self._clock, self._weight))
        self._follow_updates()

    def _follow_updates(self) -> None:
        for each in self._updates:
            each.begin_step(self._list_frames()[-1])
