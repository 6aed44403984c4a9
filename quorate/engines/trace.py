"""The trace of a run: the traffic between workers, and the time that each worker computed, sent and waited.

Every engine records one. It always holds sums. Single transfers are kept only on demand.
The timeline holds the first few thousand intervals of the first few workers.

Keys:
    size: number of workers, a server included.
    seconds: time on the run's clock.
    workers: for each worker: `rank`, `host`, bytes and messages, and seconds by activity.
    links: [sender, receiver, bytes, messages] for each pair with traffic.
    timeline: `intervals` [rank, activity, start, end] in seconds, complete up to `until`; for pipelines also `passes`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import nan
from typing import Any

from quorate.core.pipeline_pass import PipelinePass

_TIMELINE_RANKS, _TIMELINE_INTERVALS = 64, 8_000
_PASS_STEPS, _PASSES = 3, 1 << 14  # passes of a pipeline: those of so many steps, and at most so many
_RECENT = 16  # latest computations of a worker, whose overlap with its transfers is measured


@dataclass(frozen=True)
class Transfer:
    """One message, sent at `start` and received at `end` seconds."""

    src: int
    dst: int
    bytes: int
    start: float
    end: float


class Trace:
    """Records a run's traffic, and the time that each worker spent computing, sending and waiting.

    Args:
        size: number of workers.
        transfers: keep single transfers in `transfers`.
    """

    def __init__(self, size: int, transfers: bool = False) -> None:
        """Create zeroed counters of traffic and of computing and sending time for `size` workers."""
        self.size = size
        self.seconds = 0.0
        self.sent_bytes = [0] * size
        self.received_bytes = [0] * size
        self.sent_messages = [0] * size
        self.computing_seconds = [0.0] * size
        self.samples = [0.0] * size
        """Gradients of single samples that a worker began to compute; for a part of the model, times its share of the
        multiplications. NaN for a run that continues from a checkpoint without this number."""
        self.sending_seconds = [0.0] * size
        self.both_seconds = [0.0] * size
        """Seconds in which a worker computed and sent at the same time."""
        self.ended = [0.0] * size
        self.away_seconds = [0.0] * size
        """Seconds in which a worker was absent: it had crashed, or had not joined yet."""
        self._computed: list[deque[tuple[float, float]]] = [deque(maxlen=_RECENT) for _ in range(size)]
        self._sent_until, self._computing_until = [0.0] * size, 0.0
        self.began = [0.0] * size
        """When each worker started, or resumed from a checkpoint: where its timeline begins."""
        self.hosts: list[str | None] = [None] * size
        self.measured_joules: list[float | None] = [None] * size
        """Energy of each worker's whole host during the run, where the host measures it."""
        self.links: dict[tuple[int, int], list[int]] = {}
        self.ring = [0, 0]
        """Bytes and messages that every worker has sent to the next one in ring collectives; not in the lists above."""
        self.ring_seconds = 0.0
        """Seconds in which ring collectives were under way; not in the lists above."""
        self.intervals: list[tuple[int, str, float, float]] = []
        self.passes: list[tuple[int, str, int, int, float, float]] = []
        """Of the first steps of a pipeline: rank, kind, part, micro-batch, start, end."""
        self._passed: dict[tuple[int, str, int, int], int] = {}
        self.until = float("inf")
        self.transfers: list[Transfer] | None = [] if transfers else None

    @property
    def bytes(self) -> int:
        """Bytes sent by all workers."""
        return sum(self.sent_bytes) + self.size * self.ring[0]

    def record_send(self, src: int, dst: int, count: int, start: float, end: float, messages: int = 1) -> None:
        """Record a message of `count` bytes, or several `messages` with that many bytes in total."""
        self.sent_bytes[src] += count
        self.received_bytes[dst] += count
        self.sent_messages[src] += messages
        link = self.links.setdefault((src, dst), [0, 0])
        link[0] += count
        link[1] += messages
        if self.transfers is not None:
            self.transfers.append(Transfer(src, dst, count, start, end))

    def collective(
        self, count: int, messages: int, start: float, end: float, ranks: Sequence[int] | None = None
    ) -> None:
        """Record a ring collective, in which every worker sends `count` bytes to the next one.

        Args:
            ranks: the workers that take part, in the order of the ring; None for all.
        """
        if ranks is not None:
            for place, rank in enumerate(ranks if len(ranks) > 1 else ()):
                self.record_send(rank, ranks[(place + 1) % len(ranks)], count, start, end, messages)
            return
        if self.size == 1:
            return
        self.ring[0] += count
        self.ring[1] += messages
        if self.transfers is not None:
            following = [(rank, (rank + 1) % self.size) for rank in range(self.size)]
            self.transfers.extend(Transfer(src, dst, count, start, end) for src, dst in following)

    def spread(self, sizes: Sequence[int], start: float, end: float, ranks: Sequence[int] | None = None) -> None:
        """Record an all-to-all exchange, in which each worker sends a message of its own size to every other one.

        Args:
            ranks: the workers that take part; None for all.
        """
        members = range(self.size) if ranks is None else ranks
        total, others = sum(sizes), len(members) - 1
        for rank, size in zip(members, sizes, strict=True):
            self.sent_bytes[rank] += others * size
            self.received_bytes[rank] += total - size
            self.sent_messages[rank] += others
            for dst in members if len(members) <= _TIMELINE_RANKS else ():
                if dst != rank:
                    link = self.links.setdefault((rank, dst), [0, 0])
                    link[0] += size
                    link[1] += 1
            if self.transfers is not None:
                self.transfers.extend(Transfer(rank, dst, size, start, end) for dst in members if dst != rank)

    def record_samples(self, rank: int, samples: float) -> None:
        """Add to the number of samples for which a worker has computed gradients; see `samples`."""
        self.samples[rank] += samples

    def busy(self, rank: int, kind: str, start: float, end: float) -> None:
        """Record that a worker was "computing" or "sending" from `start` to `end`."""
        if end <= start:
            return
        if kind == "computing":
            self.computing_seconds[rank] += end - start
            self._computed[rank].append((start, end))
            self._computing_until = max(self._computing_until, end)
        else:
            start = max(start, self._sent_until[rank])
            if end <= start:
                return
            self._sent_until[rank] = end
            self.sending_seconds[rank] += end - start
            self._add_overlap(rank, start, end)
        if rank < _TIMELINE_RANKS:
            self._add_interval(rank, kind, start, end)

    def record_pass(self, rank: int, which: PipelinePass[Any], start: float, end: float) -> None:
        """Record the start and end of a pipeline pass on a worker; only the first few steps are kept."""
        key = (rank, which.kind, which.part, which.micro_batch)
        before = self._passed.get(key, 0)
        if before < _PASS_STEPS and len(self.passes) < _PASSES:
            self._passed[key] = before + 1
            self.passes.append((*key, start, end))

    def _add_overlap(self, rank: int, start: float, end: float) -> None:
        """Add the time in which a worker's sending from `start` to `end` overlapped with its recent computations."""
        computed = list(self._computed[rank])  # a copy, as another thread may add to it
        self.both_seconds[rank] += sum(max(0.0, min(b, end) - max(a, start)) for a, b in computed)

    def all_busy(self, start: float, end: float) -> None:
        """Record that all workers were sending in collectives from `start` to `end`."""
        if end > start and self.size > 1:
            self.ring_seconds += end - start
            if self._computing_until > start:
                for rank in range(self.size):
                    self._add_overlap(rank, start, end)
            for rank in range(min(self.size, _TIMELINE_RANKS)):
                self._add_interval(rank, "sending", start, end)

    def _add_interval(self, rank: int, kind: str, start: float, end: float) -> None:
        """Append an interval to the timeline, unless the timeline is full."""
        if start < self.until:
            if len(self.intervals) < _TIMELINE_INTERVALS:
                self.intervals.append((rank, kind, start, end))
            else:
                self.until = start

    def truncate_computations(self, rank: int, now: float) -> None:
        """Cut off the recorded computations of a worker at `now`, the time at which it has stopped."""
        unfinished = [(start, end) for start, end in self._computed[rank] if end > now]
        if not unfinished:
            return
        self.computing_seconds[rank] -= sum(end - max(start, now) for start, end in unfinished)
        kept = [(start, min(end, now)) for start, end in self._computed[rank] if start < now]
        self._computed[rank] = deque(kept, maxlen=_RECENT)
        self.intervals = [
            (worker, kind, start, min(end, now))
            if (worker, kind) == (rank, "computing")
            else (worker, kind, start, end)
            for worker, kind, start, end in self.intervals
            if start < now or (worker, kind) != (rank, "computing")
        ]

    def away(self, rank: int, start: float, end: float) -> None:
        """Record that a worker was absent from `start` to `end`."""
        if end > start:
            self.away_seconds[rank] += end - start
            if rank < _TIMELINE_RANKS:
                self._add_interval(rank, "away", start, end)
            self.ended[rank] = max(self.ended[rank], end)

    def end(self, rank: int, now: float) -> None:
        """Record when a worker's program, or its latest step, has ended."""
        self.ended[rank] = now
        self.seconds = max(self.seconds, now)

    def all_links(self) -> list[tuple[int, int, int, int]]:
        """Return (src, dst, bytes, messages) of every pair with traffic."""
        links = {pair: list(sums) for pair, sums in self.links.items()}
        if self.ring[1]:
            for rank in range(self.size):
                link = links.setdefault((rank, (rank + 1) % self.size), [0, 0])
                link[0] += self.ring[0]
                link[1] += self.ring[1]
        return [(src, dst, *sums) for (src, dst), sums in sorted(links.items())]  # type: ignore[misc]

    def summary(self) -> dict[str, Any]:
        """Return the content of `trace.json`. A worker that neither computed nor sent before its end was waiting."""
        ring_bytes, ring_messages = self.ring
        workers = [
            {
                "rank": rank,
                "host": self.hosts[rank],
                "sent_bytes": self.sent_bytes[rank] + ring_bytes,
                "received_bytes": self.received_bytes[rank] + ring_bytes,
                "sent_messages": self.sent_messages[rank] + ring_messages,
                "computing_seconds": self.computing_seconds[rank],
                "samples": self.samples[rank],
                "sending_seconds": self.sending_seconds[rank] + self.ring_seconds,
                "waiting_seconds": max(0.0, self.ended[rank] - self._occupied_seconds(rank)),
                "away_seconds": self.away_seconds[rank],
                **({} if (joules := self.measured_joules[rank]) is None else {"measured_joules": joules}),
            }
            for rank in range(self.size)
        ]
        until = min(self.until, self.seconds)
        intervals = [[rank, kind, a, b] for rank, kind, a, b in self._intervals_with_waiting() if a < until]
        timeline: dict[str, Any] = {"until": until, "intervals": intervals}
        if self.passes:
            timeline["passes"] = [list(each) for each in self.passes]
        return {
            "size": self.size,
            "seconds": self.seconds,
            "workers": workers,
            "links": [list(link) for link in self.all_links()],
            "timeline": timeline,
        }

    def _occupied_seconds(self, rank: int) -> float:
        """Return the seconds in which a worker was computing, sending or absent, counting overlap once."""
        sending = self.sending_seconds[rank] + self.ring_seconds
        return self.computing_seconds[rank] + sending - self.both_seconds[rank] + self.away_seconds[rank]

    def _intervals_with_waiting(self) -> list[tuple[int, str, float, float]]:
        """Return the timeline's intervals, plus "waiting" intervals for the gaps between a worker's computations."""
        gaps, free = [], dict(enumerate(self.began[:_TIMELINE_RANKS]))
        for rank, kind, start, end in sorted(self.intervals, key=lambda interval: interval[2]):
            if kind in ("computing", "away"):
                if start > free[rank]:
                    gaps.append((rank, "waiting", free[rank], start))
                free[rank] = end
        gaps += [(rank, "waiting", last, self.ended[rank]) for rank, last in free.items()]
        return self.intervals + [gap for gap in gaps if gap[3] > gap[2]]

    def state(self) -> dict[str, Any]:
        """Return the sums as JSON values, for a checkpoint; the timeline and single transfers are not kept."""
        return {
            "arrays": {name: list(getattr(self, name)) for name in _ARRAYS},
            "links": [[*pair, *sums] for pair, sums in self.links.items()],
            "ring": self.ring,
            "ring_seconds": self.ring_seconds,
        }

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore the sums from the result of `state`."""
        arrays = {"samples": [nan] * self.size, **state["arrays"]}
        for name in _ARRAYS:
            setattr(self, name, list(arrays[name]))
        self.links = {(src, dst): [count, messages] for src, dst, count, messages in state["links"]}
        self.ring = list(state["ring"])
        self.ring_seconds = state["ring_seconds"]
        self.seconds = max(self.ended)
        self.began = list(self.ended)


def reassign_trace_state(state: Mapping[str, Any], worker: int, other: int) -> dict[str, Any]:
    """Return a `Trace.state` in which the sums of `worker` are attributed to `other`, which has done the same work."""
    size = len(state["arrays"]["ended"])
    arrays = {name: [held[worker] * (each == other) for each in range(size)] for name, held in state["arrays"].items()}
    links = [[other, (dst + other - src) % size, *sums] for src, dst, *sums in state["links"] if src == worker]
    return {**state, "arrays": arrays, "links": links}


def resize_trace_state(state: Mapping[str, Any], size: int) -> dict[str, Any]:
    """Adapt a `Trace.state` to another number of workers; the traffic of removed workers is added to rank 0's."""
    arrays = {name: list(values) for name, values in state["arrays"].items()}
    for name, number in zip(("sent_bytes", "sent_messages"), state["ring"], strict=True):
        arrays[name] = [value + number for value in arrays[name]]
    arrays["received_bytes"] = [value + state["ring"][0] for value in arrays["received_bytes"]]
    latest = max(arrays["ended"])
    for name, values in arrays.items():
        gone, rest = values[size:], values[:size]
        if name in ("sent_bytes", "received_bytes", "sent_messages"):
            rest[0] += sum(gone)
        arrays[name] = rest + [latest if name == "ended" else 0] * (size - len(rest))
    links = [link for link in state["links"] if max(link[:2]) < size]
    return {"arrays": arrays, "links": links, "ring": [0, 0], "ring_seconds": state["ring_seconds"]}


_ARRAYS = (
    *("sent_bytes", "received_bytes", "sent_messages"),
    *("samples", "computing_seconds", "sending_seconds", "both_seconds", "away_seconds", "ended"),
)
