"""What a worker tells the server besides its changes: its speed, its waiting time, and what its script has logged."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping
from math import inf, isfinite

import torch
from torch import Tensor

from quorate.core.warning_kinds import Expense, WarningText
from quorate.loops.log import RECEIVERS, set_late_warning
from quorate.programs.rounds.messages import MOST_VALUES, Report

_SECONDS = 1.0  # between two reports
_FEWEST = 100  # reports of a run, if it has as many rounds


class Reports:
    """Sums up the time since the last report.

    A value is averaged over consecutive steps. After a step without it, its mean begins anew, as for a validation.

    Args:
        steps: The length of the run, if it is known.
    """

    def __init__(self, now: Callable[[], float], steps: int | None, warn: Callable[[WarningText], None]) -> None:
        self._now = now
        self._most_steps = inf if steps is None else steps / _FEWEST
        self._warn = warn
        self._made = 0  # steps since the beginning
        self._logged_at: dict[str, int] = {}
        self._streaks: Counter[str] = Counter()  # how often in a row a name has come again after one step
        self._reported: set[str] | None = None  # the names in the last report
        self._before_steps: set[str] = set()  # the names that the script logs before its steps
        self._last_step: int | None = None
        set_late_warning(False)
        self._waiting_since: float | None = None
        self.begin()

    def begin(self) -> None:
        """Drop the sums."""
        self._began = self._now()
        self._steps = 0
        self._waited = 0.0
        self._sums: dict[str, float | Tensor] = {}
        self._counts: Counter[str] = Counter()

    def add(self, values: Mapping[str, float | Tensor]) -> None:
        """Note what the script logs."""
        for name, value in values.items():
            if name not in self._logged_at and len(self._logged_at) == MOST_VALUES:
                self._warn(Expense(f"the script logs over {MOST_VALUES} names; the server gets only the first ones"))
                continue
            pause = self._made - self._logged_at.get(name, self._made)
            self._logged_at[name] = self._made
            if pause == 1:
                self._streaks[name] += 1
            elif pause > 1:
                del self._streaks[name]
                self._drop_sum(name)
            if not self._made:
                self._before_steps.add(name)
            # The batch of the last step must not replace the mean of many. A last validation may follow a regular
            # one by one step.
            is_of_batch = pause == 1 and self._streaks[name] > 1 and name not in self._before_steps
            if is_of_batch and self._made == self._last_step:
                continue
            self._counts[name] += 1
            total = self._sums.get(name, 0.0)
            if not isinstance(value, Tensor):
                self._sums[name] = total + float(value)
            elif isinstance(total, Tensor):
                self._sums[name] = total + value.detach().reshape(()).to(total)
            else:
                self._sums[name] = total + value.detach().reshape(()).to(torch.float32)

    def _drop_sum(self, name: str) -> None:
        self._sums.pop(name, None)
        del self._counts[name]

    def begin_exchange(self) -> None:
        """Note that a step has ended, and the time is not the script's any more."""
        self._steps += 1
        self._made += 1
        self._waiting_since = self._now()

    def note_computing(self) -> None:
        """Note that a GPU has been busy with the step until now, so the time so far was no waiting."""
        self._waiting_since = self._now()

    def end_exchange(self) -> None:
        """Note that the script goes on."""
        self._count_waiting()
        self._waiting_since = None

    def _count_waiting(self) -> None:
        if self._waiting_since is not None:
            now = self._now()
            self._waited += now - self._waiting_since
            self._waiting_since = now

    def take(self, has_ended: bool) -> Report | None:
        """Return the report for an update; None if it is too early for another one."""
        seconds = self._now() - self._began
        if has_ended and self.add in RECEIVERS:
            set_late_warning(True)
        if has_ended:
            self._last_step = self._made
        # The server takes the update's step for that of a rare value.
        has_rare_value = self._reported is not None and not self._sums.keys() <= self._reported
        is_due = has_ended or has_rare_value or seconds >= _SECONDS or self._steps >= self._most_steps
        if not is_due or not (self._steps or (has_ended and self._sums)):
            return None
        self._count_waiting()
        means = {name: float(total) / self._counts[name] for name, total in self._sums.items()}
        for name in [name for name, each in means.items() if not isfinite(each)]:
            self._warn(Expense(f"the script has logged a `{name}` that is not finite, which the server does not show"))
            del means[name]
        report = Report(steps=self._steps, seconds=seconds, waited=min(seconds, self._waited), values=means)
        self._reported = set(self._sums)
        self.begin()
        return report
