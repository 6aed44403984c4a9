"""When each client of a simulated federation is available, by its recipe's availability and by the cluster's events.

The server detects a crash or a partition only after a while, and counts the client as available until then. It knows at
once when a client disconnects by its availability.
"""

from __future__ import annotations

import heapq
from itertools import compress
from math import inf
from typing import NamedTuple

from quorate.core.cluster import Cluster
from quorate.core.errors import RecipeError
from quorate.core.prng import Rand
from quorate.engines.fault_schedule import Absence, FaultSchedule, Slowdown, describe_event
from quorate.federated.availability import Availability, Presence


class Disconnection(NamedTuple):
    """When a client disconnects.

    Args:
        at: seconds of the clock; inf for never.
        detected: when the server detects it.
        why: the reason, for `rounds.jsonl`.
    """

    at: float
    detected: float
    why: str


class ClientAvailability:
    """Tracks when each client is available; it must be queried at times that never decrease.

    Args:
        cluster: the cluster, with its fault events; machine number `size` is the server.
        availability: the recipe's availability model; None: clients are always available.
        finishes: whether clients complete a request before their availability ends.

    Raises:
        RecipeError: if the events contradict one another, or the server is to fail.
    """

    def __init__(
        self, size: int, cluster: Cluster, rand: Rand, availability: Availability | None = None, finishes: bool = False
    ) -> None:
        """Combine the availability model with the cluster's faults, rejecting events that fail the server."""
        self._size, self._finishes = size, finishes
        self._presences: list[Presence] | None = None
        if availability is not None:
            self._presences = [availability(client, rand) for client in range(size)]
        for event in cluster.event:
            if size in event.ranks and event.kind != "cut":
                raise RecipeError(
                    f"{describe_event(event)}, but rank {size} is the federation's server, which does not fail here",
                    "name clients, or kill and restart a real server",
                )
        self.partitions = FaultSchedule(cluster, size + 1).partitions
        others = tuple(event for event in cluster.event if event.kind != "cut")
        self._schedule = FaultSchedule(cluster.model_copy(update={"event": others}), size + 1)
        self._absences: dict[int, list[Absence]] = {}
        for absence in (*self._schedule.absences, *self._partition_absences(cluster.detection)):
            self._absences.setdefault(absence.rank, []).append(absence)
        self._is_available = bytearray(size)
        self._changes: list[tuple[float, int]] | None = None
        """A heap of (next change, client)."""

    def _partition_absences(self, detection: float) -> list[Absence]:
        """Return the absences of clients that are cut off from the server for long enough that it detects this."""
        absences = []
        for partition in self.partitions:
            for clients, other in (partition.sides, partition.sides[::-1]):
                if self._size in other and partition.end > partition.start + detection:
                    why, detected = f"it was cut off at {partition.start:g} s", partition.start + detection
                    absences += [Absence(client, detected, detected, partition.end, why) for client in sorted(clients)]
        return absences

    def slowdown(self, client: int) -> Slowdown | None:
        """Return how a client's speed changes; None if it does not."""
        return self._schedule.slowdown(client)

    def available(self, now: float) -> list[int]:
        """Return the clients that the server counts as available, ascending, those with a request included."""
        if self._presences is None and not self._absences:
            return list(range(self._size))
        self._update(now)
        return list(compress(range(self._size), self._is_available))

    def next_arrival(self, now: float, busy: set[int]) -> float:
        """Return when a client that is now neither available nor busy next becomes available; inf if never."""
        if self._presences is None and not self._absences:
            return inf
        self._update(now)
        assert self._changes is not None
        times = [time for time, client in self._changes if not self._is_available[client] and client not in busy]
        return min(times, default=inf)

    def _update(self, now: float) -> None:
        """Bring all clients' availability flags up to date for the time `now`."""
        if self._changes is None:
            self._changes = [(self._update_client(client, now), client) for client in range(self._size)]
            heapq.heapify(self._changes)
        while self._changes and self._changes[0][0] <= now:
            client = self._changes[0][1]
            heapq.heapreplace(self._changes, (self._update_client(client, now), client))

    def _update_client(self, client: int, now: float) -> float:
        """Update whether a client is available, and return when that changes next."""
        time, available = now, self._is_available_at(client, now)
        self._is_available[client] = available
        while time < inf:
            time = self._next_event(client, time)
            if time == inf or self._is_available_at(client, time) != available:
                break
        return time

    def _is_available_at(self, client: int, time: float) -> bool:
        """Return whether a client is present at `time` by the availability model, with no detected absence."""
        absent = any(each.detected <= time < each.end for each in self._absences.get(client, ()))
        return not absent and (self._presences is None or self._presences[client].present(time))

    def _next_event(self, client: int, time: float) -> float:
        """Return the next time at which a client's availability may change."""
        ends = [each.end for each in self._absences.get(client, ()) if each.detected <= time < each.end]
        if ends:
            return max(ends)
        edges = [edge for each in self._absences.get(client, ()) for edge in (each.detected, each.end) if edge > time]
        if self._presences is not None:
            edges.append(self._presences[client].next_change(time))
        return min(edges, default=inf)

    def disconnection(self, client: int, now: float) -> Disconnection:
        """Return when and why a client that gets a request now will disconnect."""
        first = Disconnection(inf, inf, "")
        for each in self._absences.get(client, ()):
            if each.end > now and each.start < first.at:
                first = Disconnection(max(now, each.start), max(now, each.detected), each.why)
        if self._presences is not None and not self._presences[client].present(now):
            return min(first, Disconnection(now, now, "it was not available"))
        if self._presences is not None and not self._finishes:
            end = self._presences[client].next_change(now)
            return min(first, Disconnection(end, end, "it disconnected"))
        return first
