"""A script's learning rate schedulers as a flat table of numbers, from which those of another worker can continue."""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from math import inf, isfinite, nan
from typing import Any

from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from quorate.core.torch_internals import (
    WITHIN_SCHEDULER_STEP,
    compute_rates,
    is_before_first_call,
    list_inner_schedulers,
)
from quorate.loops.script.hooks import replace_attributes
from quorate.programs.rounds.messages import LONGEST_NAME, MOST_NUMBERS

_MARGIN = 0.03  # of a schedule's length, within which it counts as ended


def _walk(name: str, scheduler: Any) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield the attributes of a scheduler and of those within it, each with its name."""
    attributes = getattr(scheduler, "__dict__", {})
    yield name, attributes
    for number, inner in enumerate(list_inner_schedulers(scheduler) or attributes.get("schedulers", ())):  # of ignite
        yield from _walk(f"{name}.{number}", inner)


def can_be_called(scheduler: Any) -> bool:
    """Return whether a scheduler's `step` needs no arguments, so that Quorate can make its calls."""
    return isinstance(scheduler, LRScheduler) and not isinstance(scheduler, ReduceLROnPlateau)


def _get_position(scheduler: Any) -> int:
    """Return how often a scheduler has been called; always 0 for one that only the script can call."""
    if not can_be_called(scheduler):
        return 0
    return next((int(each["last_epoch"]) for _, each in _walk("", scheduler) if "last_epoch" in each), 0)


def find_position(numbers: Mapping[str, int | float], scheduler: int) -> float:
    """Return how often one of the schedulers has been called, given the result of `Schedulers.read`."""
    names = [name for name in numbers if name.startswith(f"{scheduler}.") and name.endswith(".last_epoch")]
    return numbers[min(names, key=len)] if names else 0


def _count_calls_left(scheduler: Any) -> float:
    """Return the calls after which a scheduler such as `OneCycleLR` has the rate of its last step."""
    return float(getattr(scheduler, "total_steps", inf)) - 1 - _get_position(scheduler)


def _ignore_early_call(scheduler: Any) -> AbstractContextManager[None]:
    """Return a context without the warning about a first call before `optimizer.step()`.

    Any change of the filters makes Python show the script's own warnings again, so later calls get none.
    """
    return warnings.catch_warnings(action="ignore") if is_before_first_call(scheduler) else nullcontext()


def _compute_rate(scheduler: Any, position: int) -> float:
    """Return the first group's rate after a number of calls; NaN if only calls can tell, or if there is none."""
    changed = {"last_epoch": position, WITHIN_SCHEDULER_STEP: True}
    with suppress(Exception), replace_attributes(scheduler, **changed):  # it may be any subclass
        return float(compute_rates(scheduler)[0])
    return nan


def ends_after(scheduler: Any, calls: int) -> bool:
    """Return whether a scheduler's rate falls until about a number of calls, and no further."""
    margin = max(1, round(_MARGIN * calls))
    early, late, last, beyond = (_compute_rate(scheduler, max(0, calls + each * margin)) for each in (-3, -1, 0, 2))
    return early > late > last >= 0 and (last <= early / 20 or not beyond < last)


class Schedulers:
    """Reads, writes and calls schedulers of any class."""

    def __init__(self, schedulers: Sequence[Any]) -> None:
        self._schedulers = schedulers

    def _list_numbers(self) -> Iterator[tuple[str, dict[str, Any], str]]:
        """Yield the name of each number, with the attributes that hold it, and its key there."""
        for number, scheduler in enumerate(self._schedulers):
            for name, attributes in _walk(str(number), scheduler):
                for key, value in attributes.items():
                    if isinstance(value, int | float) and not isinstance(value, bool):
                        yield f"{name}.{key}", attributes, key

    def read(self) -> dict[str, int | float]:
        """Return the numbers that a message can hold."""
        numbers = ((name, attributes[key]) for name, attributes, key in self._list_numbers())
        fitting = [(name, each) for name, each in numbers if isfinite(each) and len(name) <= LONGEST_NAME]
        return dict(fitting[:MOST_NUMBERS])

    def write(self, numbers: Mapping[str, int | float]) -> None:
        """Overwrite those numbers that the schedulers have."""
        for name, attributes, key in self._list_numbers():
            attributes[key] = numbers.get(name, attributes[key])

    def list_foreign_numbers(self) -> list[str]:
        """Return the names of the numbers of other libraries' schedulers, whose calls only the script can make."""
        foreign = {str(number) for number, each in enumerate(self._schedulers) if not isinstance(each, LRScheduler)}
        return [name for name, _, _ in self._list_numbers() if name.partition(".")[0] in foreign]

    def get_positions(self) -> list[int]:
        """Return how often each scheduler has been called, as far as `call` can repeat that."""
        return [_get_position(each) for each in self._schedulers]

    def call(self, counts: Sequence[float]) -> None:
        """Call each scheduler a number of times, but not beyond its end."""
        for scheduler, count in zip(self._schedulers, counts, strict=True):
            if count >= 1 and can_be_called(scheduler):
                with _ignore_early_call(scheduler):
                    for _ in range(int(min(count, _count_calls_left(scheduler)))):
                        scheduler.step()

    def have_ended(self) -> bool:
        """Return whether a scheduler has passed its last step, so that its next call would fail."""
        return any(_count_calls_left(each) < 0 for each in self._schedulers)
