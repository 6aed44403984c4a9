"""Knows at which counts a loop that accumulates makes its steps, and which other iterations it must run."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from math import ceil
from typing import Any, NamedTuple

from quorate.loops.work.stops import INDEX, SHORTEST_PERIOD, Stop


def find_counters(values: Iterable[Any]) -> list[Any]:
    """Return the objects that count a script's micro-batches in `step`, as an `Accelerator` does."""
    found = (each for each in values if hasattr(type(each), "accumulate") and hasattr(each, "__dict__"))
    return list({id(each): each for each in found if type(vars(each).get("step")) is int}.values())


def carries_over(counter: Any) -> bool:
    """Return whether such an object is within an accumulation that a prepared loader's end would have closed."""
    closes_at_end = getattr(getattr(counter, "gradient_state", None), "sync_with_dataloader", False)
    return bool(closes_at_end and counter.step % counter.gradient_accumulation_steps)


class Cadence(NamedTuple):
    """A step follows each count that is `last`, plus a multiple of `items`.

    Args:
        counter: The result of `find_counters` whose count this is; None for that of the pass.
        zeroes_first: Whether a step's first iteration sets the gradients to zero.
    """

    items: int
    last: int
    counter: Any = None
    zeroes_first: bool = False

    def find_step(self, position: int, count: int, length: int | None) -> range:
        """Return the positions from one with a count up to the next step, or to the end of the pass."""
        end = position + (self.last - count) % self.items + 1
        return range(position, end if length is None else min(end, length))

    def list_required(self, step: range, start: int | None, stops: Sequence[Stop]) -> set[int]:
        """Return the positions of a step at which the script does something that others can't do for it."""
        required = {step[0]} if self.zeroes_first else set()
        for stop in stops if start is not None else ():
            if stop.counter == INDEX:
                rarer = stop._replace(period=self._lengthen(stop.period))
                distance = rarer.count_before((start or 0) + step[0])
                if distance is not None and distance < len(step):
                    required.add(step[distance])
        return required

    def _lengthen(self, period: int) -> int:
        """Return a multiple of a condition's period that is rare enough; one of each step is a part of that step."""
        if period in (0, self.items):
            return period
        return period * ceil(SHORTEST_PERIOD * self.items / period)

    def count_fewest(self, start: int | None, stops: Sequence[Stop]) -> int:
        """Return the iterations that a process runs in every step."""
        counts = {self.last % self.items}
        if self.zeroes_first:
            counts.add((self.last + 1) % self.items)
        if self.counter is None and start is not None:
            counts |= {each.at % self.items for each in stops if (each.counter, each.period) == (INDEX, self.items)}
        return len(counts)

    def follow(self, before: Sequence[Stop], now: Sequence[Stop]) -> Cadence | None:
        """Return the cadence of a new pass, given the script's conditions in both; None if it has to be watched anew.

        A condition such as `(epoch * len(loader) + index + 1) % 8 == 0` is met at other counts in each pass.
        """
        old, new = (
            {each.at % self.items for each in stops if (each.counter, each.period) == (INDEX, self.items)}
            for stops in (before, now)
        )
        if self.counter is not None or old == new:
            return self
        if old == {self.last % self.items} and len(new) == 1:
            return self._replace(last=min(new))
        return None

    def is_shown_by(self, stops: Sequence[Stop]) -> bool:
        """Return whether the script's source or its counter has these steps, so that no second one need be watched."""
        if self.counter is not None:
            return bool(getattr(self.counter, "gradient_accumulation_steps", None) == self.items)
        regular = [each for each in stops if (each.counter, each.period) == (INDEX, self.items)]
        return any(each.count_before(self.last) == 0 for each in regular)
