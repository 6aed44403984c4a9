"""Counts and latencies of answers, by where they were computed."""

from __future__ import annotations

import threading
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

_KEPT = 4096  # latest latencies of a place, of which quantiles are taken


class PlaceStatistics(NamedTuple):
    """The number and latency of the answers that one tier has computed.

    Args:
        answers: number of answers.
        p50: median of the latest latencies, in seconds; None without any.
        p99: 99th percentile of the latest latencies, in seconds; None without any.
    """

    answers: int
    p50: float | None
    p99: float | None


class ServingStatistics(NamedTuple):
    """A server's request counts and latencies since its start.

    Args:
        requests: number of all requests, including refused and failed ones.
        busy: number of requests that were refused because the queue was full.
        failed: number of requests that were answered with an error.
        total: statistics of all answers.
        places: answers by the tier that computed their last unit.
    """

    requests: int
    busy: int
    failed: int
    total: PlaceStatistics
    places: Mapping[str, PlaceStatistics]

    def to_json(self) -> dict[str, Any]:
        """Return the statistics as JSON values."""
        places = {name: place._asdict() for name, place in self.places.items()}
        counts = {"requests": self.requests, "busy": self.busy, "failed": self.failed}
        return {**counts, **self.total._asdict(), "places": places}


class Latencies:
    """Collects the latencies of answers; threads may share it, and its memory does not grow."""

    def __init__(self) -> None:
        self._lock, self._counts = threading.Lock(), Counter[str]()
        self._answers, self._busy, self._failed = 0, 0, 0
        self._latest = defaultdict[str, deque[float]](lambda: deque(maxlen=_KEPT))
        self._all = deque[float](maxlen=_KEPT)

    def record_answer(self, place: str, seconds: float) -> None:
        """Record an answer's latency, and the tier that computed it."""
        with self._lock:
            self._answers += 1
            self._counts[place] += 1
            self._latest[place].append(seconds)
            self._all.append(seconds)

    def record_refusal(self) -> None:
        """Count a request that found the queue full."""
        with self._lock:
            self._busy += 1

    def record_failure(self) -> None:
        """Count a request that was answered by an error."""
        with self._lock:
            self._failed += 1

    def statistics(self) -> ServingStatistics:
        """Return all counts and quantiles."""
        with self._lock:
            requests = self._answers + self._busy + self._failed
            places = {place: _summary(count, self._latest[place]) for place, count in self._counts.items()}
            total = _summary(self._answers, self._all)
            return ServingStatistics(requests, self._busy, self._failed, total, places)


def _summary(answers: int, latencies: Iterable[float]) -> PlaceStatistics:
    """Return the nearest-rank quantiles of some latencies."""
    ordered = sorted(latencies)
    if not ordered:
        return PlaceStatistics(answers, None, None)
    p50, p99 = (ordered[-(-len(ordered) * percent // 100) - 1] for percent in (50, 99))
    return PlaceStatistics(answers, p50, p99)
