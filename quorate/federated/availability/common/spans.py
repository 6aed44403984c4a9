"""Availability as a list of intervals, once or repeated with a period."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from math import floor, inf


class Spans:
    """A client that is available in intervals [from, until), in seconds.

    Args:
        spans: (from, until); those that overlap or touch are joined.
        period: seconds after which the intervals are repeated; inf for never.
    """

    def __init__(self, spans: Sequence[tuple[float, float]], period: float = inf) -> None:
        """Sort and merge a client's availability intervals, wrapping them into the period if it is finite."""
        merged: list[tuple[float, float]] = []
        for start, end in sorted(spans if period == inf else _wrap_into_period(spans, period)):
            if merged and start <= merged[-1][1]:
                merged[-1] = merged[-1][0], max(end, merged[-1][1])
            elif start < end:
                merged.append((start, end))
        if len(merged) > 1 and (merged[0][0], merged[-1][1]) == (0, period):
            merged = [*merged[1:-1], (merged[-1][0], merged[0][1] + period)]
        self._starts, self._ends, self._period = [a for a, _ in merged], [b for _, b in merged], period
        self._always = merged == [(0, period)]

    def present(self, time: float) -> bool:
        """Return whether the client is available at a time, in seconds."""
        return bool(self._starts) and (self._always or time < self._end(self._last_started_index(time)))

    def next_change(self, time: float) -> float:
        """Return the next time at which the client's availability changes; infinity if it never does."""
        if not self._starts or self._always:
            return inf
        place = self._last_started_index(time)
        end = self._end(place)
        return end if time < end else self._start(place + 1)

    def _last_started_index(self, time: float) -> int:
        """Return the index of the last interval that has started by `time`, counting across periods; -1 if none has."""
        n = len(self._starts)
        if self._period == inf:
            return bisect_right(self._starts, time) - 1
        place = floor((time - self._starts[0]) / self._period) * n
        while self._start(place) > time:
            place -= 1
        while self._start(place + 1) <= time:
            place += 1
        return place

    def _start(self, place: int) -> float:
        """Return the start time of the interval with index `place`, counting across periods."""
        return self._boundary_time(self._starts, place, inf)

    def _end(self, place: int) -> float:
        """Return the end time of the interval with index `place`, counting across periods."""
        return self._boundary_time(self._ends, place, -inf)

    def _boundary_time(self, times: list[float], place: int, beyond: float) -> float:
        """Return entry `place` of the periodically repeated `times`.

        Without a period, the result is `beyond` if `place` is out of range.
        """
        turn, index = divmod(place, len(times))
        if self._period == inf:
            return times[index] if turn == 0 else beyond
        return times[index] + turn * self._period


def _wrap_into_period(spans: Sequence[tuple[float, float]], period: float) -> Iterator[tuple[float, float]]:
    """Wrap periodically repeated intervals into [0, period), splitting those that cross its end."""
    for start, end in spans:
        first = start - floor(start / period) * period
        last = first + min(end - start, period)
        yield first, min(last, period)
        if last > period:
            yield 0.0, last - period
