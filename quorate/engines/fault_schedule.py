"""The schedule of faults in a simulation: slowdowns, partitions, and the absences of crashed and joining machines.

It is known before the run. So the end of a computation can be computed at its start, and a schedule that contradicts
itself is refused at once.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from math import inf

from quorate.core.cluster import Cluster, Event
from quorate.core.errors import RecipeError

_SHOWN = 6  # events in a line of text
_VERBS = {
    "pause": ("pauses", "pause"),
    "slow": ("slows down", "slow down"),
    "crash": ("crashes", "crash"),
    "join": ("joins", "join"),
    "cut": ("is cut off", "are cut off"),
}


@dataclass(frozen=True)
class Absence:
    """A time interval in which a machine takes no part in the run.

    Args:
        rank: the machine's rank.
        start: seconds of the clock when it stops; -inf if it has not joined yet.
        detected: when the other workers detect that.
        end: when it may rejoin; inf for never.
        why: the reason, in words.
    """

    rank: int
    start: float
    detected: float
    end: float
    why: str


@dataclass(frozen=True)
class Partition:
    """A network partition: from `start` to `end`, no message travels between the two sides."""

    start: float
    end: float
    sides: tuple[frozenset[int], frozenset[int]]


class Slowdown:
    """The factor by which a machine's computations take longer, over time: inf in a pause.

    Args:
        changes: (start, end, factor); where they overlap, their factors are multiplied.
    """

    def __init__(self, changes: Sequence[tuple[float, float, float]]) -> None:
        """Build a piecewise constant factor from (start, end, factor) intervals; overlapping factors multiply."""
        self._times = [-inf, *sorted({time for start, end, _ in changes for time in (start, end)})]
        self._factors = [1.0] * len(self._times)
        for start, end, factor in changes:
            for place, time in enumerate(self._times):
                if start <= time < end:
                    self._factors[place] *= factor

    def spans(self, start: float, seconds: float) -> list[tuple[float, float]]:
        """Return the intervals in which a machine works on a computation; one that starts in a pause begins after it.

        Args:
            seconds: the computation's duration without a slowdown.

        Returns:
            (start, end) of each stretch of work, in order, without the pauses between.
        """
        place, now, left = bisect_right(self._times, start) - 1, start, seconds
        spans: list[tuple[float, float]] = []
        while True:
            factor = self._factors[place]
            change = self._times[place + 1] if place + 1 < len(self._times) else inf
            finishes = left <= (change - now) / factor
            if factor < inf:
                end = now + left * factor if finishes else change
                if spans and spans[-1][1] == now:
                    spans[-1] = spans[-1][0], end
                else:
                    spans.append((now, end))
                if finishes:
                    return spans
                left -= (change - now) / factor
            place, now = place + 1, change


class FaultSchedule:
    """The validated schedule of fault events for a cluster of `size` machines.

    Raises:
        RecipeError: if the events name machines that do not exist, contradict one another, or leave no worker.
    """

    def __init__(self, cluster: Cluster, size: int) -> None:
        """Validate the cluster's fault events, and derive network partitions, slowdowns and absences from them."""
        self.events, self.size, self.detection = cluster.event, size, cluster.detection
        for event in self.events:
            _require_ranks(event, size)
        self.partitions = tuple(
            Partition(event.at, event.until, (frozenset(event.ranks), _other_side(event, size)))
            for event in sorted(self.events, key=lambda each: each.at)
            if event.kind == "cut"
        )
        self._slowdowns = {rank: Slowdown(changes) for rank, changes in _speed_changes(self.events).items()}
        self.absences = tuple(_absences(self.events, self.detection))
        self._require_present()
        self._add_partitioned()
        self._require_workers()

    @property
    def changes_members(self) -> bool:
        """Whether any machine leaves or joins."""
        return bool(self.absences)

    @property
    def joins(self) -> list[Event]:
        """The events of the kind "join"."""
        return [event for event in self.events if event.kind == "join"]

    def slowdown(self, rank: int) -> Slowdown | None:
        """Return how a machine's speed changes; None if it does not."""
        return self._slowdowns.get(rank)

    def present(self, time: float) -> list[int]:
        """Return the ranks of the machines that take part at a given time."""
        absent = {each.rank for each in self.absences if each.start <= time < each.end}
        return [rank for rank in range(self.size) if rank not in absent]

    def sizes(self) -> Iterator[tuple[float, int]]:
        """Yield (seconds, number of workers) at the start and after each change."""
        changes, absent = defaultdict[float, list[tuple[int, int]]](list), Counter[int]()
        for each in self.absences:
            changes[each.start].append((each.rank, 1))
            changes[each.end].append((each.rank, -1))
        for time in sorted({0.0, *changes}):
            for rank, by in changes.get(time, ()):
                absent[rank] += by  # several events may keep a machine away
                if not absent[rank]:
                    del absent[rank]
            if 0 <= time < inf:
                yield time, self.size - len(absent)

    def describe(self, at_most: int = _SHOWN) -> str:
        """Return the first events in one line."""
        ordered = sorted(self.events, key=lambda event: event.at)
        more = f"; and {len(ordered) - at_most} more" if len(ordered) > at_most else ""
        return "; ".join(describe_event(event) for event in ordered[:at_most]) + more

    def _add_partitioned(self) -> None:
        """Add the absences of the smaller side of each partition that lasts until it is detected."""
        for partition in sorted(self.partitions, key=lambda each: each.start):
            time = partition.start + self.detection
            one, other = (sorted(side & set(self.present(time))) for side in partition.sides)
            if partition.end <= time or not one or not other:
                continue
            smaller = partition.sides[(len(one), -one[0]) > (len(other), -other[0])]
            why = f"it was cut off at {partition.start:g} s"
            self.absences += tuple(Absence(rank, time, time, partition.end, why) for rank in sorted(smaller))

    def _require_present(self) -> None:
        """Raise if a pause or slowdown is scheduled for a machine while it is absent."""
        absences = defaultdict[int, list[Absence]](list)  # of each rank in their order, without overlaps
        for each in self.absences:
            absences[each.rank].append(each)
        for event in self.events:
            for rank in event.ranks if event.kind in ("pause", "slow") else ():
                place = bisect_right(absences[rank], event.at, key=lambda each: each.start)
                if place and event.at < absences[rank][place - 1].end:
                    raise RecipeError(
                        f"{describe_event(event)}, but rank {rank} is absent then", "move or leave out the event"
                    )

    def _require_workers(self) -> None:
        """Raise if the schedule leaves no worker at some time."""
        for time, count in self.sizes():
            if not count:
                raise RecipeError(f"the schedule leaves no worker at {time:g} s", "leave out a crash, or move a join")


def describe_event(event: Event) -> str:
    """Return an event in words."""
    many = len(event.ranks) > 1
    text = f"rank{'s' * many} {', '.join(map(str, event.ranks))} {_VERBS[event.kind][many]}"
    if event.factor is not None:
        text += f" {event.factor:g} times"
    if event.others is not None:
        text += f" from {', '.join(map(str, event.others))}"
    return f"{text} at {event.at:g} s" + (f" for {event.lasts:g} s" if event.lasts is not None else "")


def _other_side(event: Event, size: int) -> frozenset[int]:
    """Return the other side of a partition."""
    others = range(size) if event.others is None else event.others
    return frozenset(others) - frozenset(event.ranks)


def _require_ranks(event: Event, size: int) -> None:
    """Raise if an event names ranks that do not exist, or a partition has no other side."""
    unknown = [rank for rank in event.ranks + (event.others or ()) if rank >= size]
    if unknown:
        raise RecipeError(
            f"{describe_event(event)}, but of {size} workers the last is rank {size - 1}",
            f"ranks = [{size - 1}], or --simulate {max(unknown) + 1}",
        )
    if event.kind == "cut" and not _other_side(event, size):
        raise RecipeError(f"{describe_event(event)}, but there are no other ranks", "leave out a rank")


def _speed_changes(events: Sequence[Event]) -> dict[int, list[tuple[float, float, float]]]:
    """Return (start, end, factor) of the pauses and slowdowns of each machine."""
    changes: dict[int, list[tuple[float, float, float]]] = {}
    for kind in ("pause", "slow"):
        by_rank: dict[int, list[Event]] = {}
        for event in sorted(events, key=lambda each: each.at):
            for rank in event.ranks if event.kind == kind else ():
                by_rank.setdefault(rank, []).append(event)
        for rank, own in by_rank.items():
            for before, after in pairwise(own):
                if after.at < before.until:
                    raise RecipeError(
                        f"{describe_event(after)}, but that overlaps with an event of the same kind for rank {rank},"
                        f" since {before.at:g} s",
                        "leave out one of the two events",
                    )
            changes.setdefault(rank, []).extend((each.at, each.until, each.factor or inf) for each in own)
    return changes


def _absences(events: Sequence[Event], detection: float) -> Iterator[Absence]:
    """Yield the absences between crashes and joins."""
    by_rank: dict[int, list[Event]] = {}
    for event in sorted(events, key=lambda each: each.at):
        for rank in event.ranks if event.kind in ("crash", "join") else ():
            by_rank.setdefault(rank, []).append(event)
    for rank, own in sorted(by_rank.items()):
        for before, after in pairwise(own):
            if after.at == before.at:
                raise RecipeError(
                    f"{describe_event(after)}, and {describe_event(before)}", "leave out one of the two events"
                )
            if after.kind == before.kind:
                done = "crashed" if before.kind == "crash" else "joined"
                raise RecipeError(
                    f"{describe_event(after)}, but rank {rank} has {done} already, at {before.at:g} s",
                    "leave out one of the two events",
                )
        if own[0].kind == "join":
            yield Absence(rank, -inf, -inf, own[0].at, "it has not joined yet")
        for place, event in enumerate(own):
            if event.kind == "crash":
                end = own[place + 1].at if place + 1 < len(own) else inf
                yield Absence(rank, event.at, event.at + detection, end, f"it crashed at {event.at:g} s")
