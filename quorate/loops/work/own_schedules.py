"""Stretches a schedule that a party has built from the length of its own loader over the run's longer epochs.

A script computes `total_steps=epochs * len(loader)` before the `with`, where no party knows the others' data. Each
party's scheduler is therefore called only as often in an epoch as its own loader has batches.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from math import ceil, isnan
from types import SimpleNamespace
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from quorate.core.torch_internals import get_last_milestone, list_inner_schedulers
from quorate.loops.parties.party import Party
from quorate.loops.script.clock import Clock
from quorate.loops.script.hooks import replace_attributes
from quorate.loops.script.schedulers import Schedulers, _compute_rate, can_be_called

_LONGEST = 10**9  # calls
_GROWTH = 1.1  # from one probed position to the next
_POINTS = 32  # between two positions, when a bottom is sought between them
_MARGIN = 0.02  # of the run's steps, within which a schedule counts as built for them
_ACCUMULATIONS = (1, 2, 4, 8, 16, 32)


def _find_bottom(rate: Callable[[int], float], low: int, high: int) -> int:
    """Return the first position between two at which the rate is lowest; beyond its end, a schedule has NaN."""
    while True:
        stride = max(1, (high - low) // _POINTS)
        rates = {each: rate(each) for each in (*range(low, high, stride), high)}
        best: int = min((each for each in rates if not isnan(rates[each])), key=rates.__getitem__)
        if stride == 1:
            return best
        low, high = max(low, best - stride), min(high, best + stride)


def find_length(scheduler: Any) -> int:
    """Return the calls after which a scheduler's rate first stops falling; 0 if it never does, or can't tell."""
    if inner := list_inner_schedulers(scheduler):
        return get_last_milestone(scheduler) + max(map(find_length, inner))
    stand_in = SimpleNamespace(param_groups=[dict(each) for each in scheduler.optimizer.param_groups])
    with replace_attributes(scheduler, optimizer=stand_in):  # computing a rate may also set a momentum
        return _scan(scheduler)


def _scan(scheduler: Any) -> int:
    positions = [0]
    rates = [_compute_rate(scheduler, 0)]
    while positions[-1] < _LONGEST:
        positions.append(ceil(_GROWTH * (positions[-1] + 1)))
        rates.append(_compute_rate(scheduler, positions[-1]))
        if len(rates) > 2 and rates[-3] > rates[-2] and not rates[-2] > rates[-1]:
            return _find_bottom(lambda each: _compute_rate(scheduler, each), positions[-3], positions[-1])
    return 0


def has_length(scheduler: Any, steps: int) -> bool:
    """Return whether a scheduler seems to be built for a number of calls."""
    return abs(find_length(scheduler) - steps) <= max(1, _MARGIN * steps)


def is_multiple(calls: int, items: int) -> bool:
    """Return whether some calls are those of whole passes over some items, perhaps with gradient accumulation."""
    passes = {max(1, rounded) for each in _ACCUMULATIONS for rounded in (items // each, -(-items // each))}
    return any(calls >= each - 1 and (calls + 1) % each <= 2 for each in passes if each == items or each > 8)


class Stretched(LRScheduler):
    """Counts the calls of the run, and passes a share of those within a pass on to the script's scheduler."""

    def __init__(self, scheduler: Any, share: float, clock: Clock, stack: ExitStack) -> None:
        self.last_epoch = 0
        self._own = Schedulers([scheduler])
        self._share = share
        self._clock = clock
        self._credit = 0.5
        self._is_calling = False
        step = type(scheduler).step

        def intercept(other: Any, *args: Any, **kwargs: Any) -> Any:
            if other is not scheduler or self._is_calling or not clock.is_running:
                return step(other, *args, **kwargs)
            return self.step()

        # An attribute of the scheduler itself would be saved by its `state_dict`.
        stack.enter_context(replace_attributes(type(scheduler), step=intercept))

    def step(self, epoch: int | None = None) -> None:
        """Count a call."""
        self.last_epoch += 1
        calls, self._credit = divmod(self._credit + self._share, 1)
        self._is_calling = True
        try:
            self._own.call([calls])
        finally:
            self._is_calling = False


def follow_own_loaders(
    party: Party, schedulers: Sequence[Any], items: int, has_equal_lengths: bool, pooled: Sequence[int | None]
) -> list[Any]:
    """Return the schedulers that all parties have built for their own loaders; all of them must call this.

    Args:
        items: The length of this party's loader.
        pooled: The steps of the whole run, as far as they are known.
    """
    found = []
    for number, scheduler in enumerate(filter(can_be_called, schedulers)):
        calls = find_length(scheduler)
        # The parties run one script, so only their data can have given their schedules different lengths.
        is_own = not party.are_equal(f"schedule {number}", calls)
        if has_equal_lengths and calls and not any(each and abs(calls - each) <= _MARGIN * each for each in pooled):
            is_own |= is_multiple(calls, items)
        if is_own:
            found.append(scheduler)
            party.log(
                f"the `{type(scheduler).__name__}` seems to be built for this party's own loader, so its calls within"
                " an epoch are spread over the run's epoch"
            )
    return found
