"""Failure detector of an elastic run: which members have failed, and whether another worker wants to join.

A thread polls the coordinator's store about ten times a second, so that the program's thread only reads attributes.
Clocks of different machines are never compared: a member counts as failed if its counter does not change while this
worker's own thread has polled often enough.
"""

from __future__ import annotations

import json
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from math import inf
from typing import Any

from torch.distributed.distributed_c10d import Store

from quorate.engines.elastic.membership import _POLL_TRIPS, FAILURE_TIMEOUT, HEARTBEAT_INTERVAL, Epoch

_ATTEMPT = 1.0  # seconds after a first request to join until the next one
_SUSPICIOUS = 5.0  # seconds that all members wait, after which their connections are tested; twice as long each time
_REASON_LENGTH = 500  # characters of a reason that another member gives


@dataclass
class MembershipView:
    """One member's view of a membership epoch.

    Args:
        epoch: the epoch, with its list of members.
        progress: callback that returns this member's steps done, and the seconds that it has waited in a communication
            call (0 while it computes).
        abort: callback that makes this member's pending communication calls fail.
        stall_timeout: seconds after which the network must have failed if all members wait, so that none computes; more
            than their largest message can take.
        ended: why the epoch has ended, if it has.
        joining: whether another worker waits to join.
        last_step: the step after which all members leave the epoch, so that the other worker can join; known when all
            members have reported their steps.
        test_links: callback that starts testing this member's connections to the others, and ends the epoch if one is
            broken.
        failure_timeout: seconds without a heartbeat after which a member counts as failed.
    """

    epoch: Epoch
    progress: Callable[[], tuple[int, float]]
    abort: Callable[[], None]
    stall_timeout: float = inf
    ended: str | None = None
    joining: bool = False
    last_step: int | None = None
    test_links: Callable[[], None] = lambda: None
    next_test: float = _SUSPICIOUS
    failure_timeout: float = FAILURE_TIMEOUT
    counters: dict[str, bytes] = field(default_factory=dict)
    unchanged: dict[str, int] = field(default_factory=dict)
    polled: float = 0.0

    def reason_to_leave(self, step: int) -> str | None:
        """Return why a member that has done `step` steps has to leave the epoch; None if it may continue."""
        if self.ended is None and self.last_step is not None and step >= self.last_step:
            return f"a worker joins after step {self.last_step}"
        return self.ended

    def alive(self) -> list[str]:
        """Return the members with recent heartbeats, this one included."""
        members = [each.name for each in self.epoch.members]
        return [name for name in members if not self.has_failed(name)]

    def has_failed(self, name: str) -> bool:
        """Return whether a member's heartbeats have stopped for too long, given its distance and this worker's."""
        members = self.epoch.members
        interval = HEARTBEAT_INTERVAL + 3 * members[self.epoch.rank].round_trip  # a poll takes at least three
        trip = max((each.round_trip for each in members if each.name == name), default=0.0)
        return self.unchanged.get(name, 0) * interval >= self.failure_timeout + _POLL_TRIPS * trip


def find_live_workers(store: Store, names: Iterable[str]) -> set[str]:
    """Return the named workers that are sending heartbeats; if some are not, this takes a few seconds."""
    silent = {name: store.get(f"beat/{name}") for name in names if store.check([f"beat/{name}"])}
    alive, until = set[str](), time.monotonic() + 4 * FAILURE_TIMEOUT
    while silent and time.monotonic() < until:
        time.sleep(HEARTBEAT_INTERVAL)
        alive |= {name for name, before in silent.items() if store.get(f"beat/{name}") != before}
        silent = {name: before for name, before in silent.items() if name not in alive}
    return alive


class FailureDetector:
    """A worker's failure detector for the epoch that it takes part in.

    Args:
        store: the run's store; used only by this object's thread.
        name: this worker's name.
        observed: called after each poll, except while this worker waits in a call that can't succeed. Its heartbeats
            depend on this.
        requests_to_join: returns whether this worker waits to take part in the next epoch.
    """

    def __init__(
        self,
        store: Store,
        name: str,
        observed: Callable[[], None] = lambda: None,
        requests_to_join: Callable[[], bool] = lambda: True,
    ) -> None:
        """Poll the coordinator's store once, then start the detector's background thread."""
        self._store, self._name, self._observed, self._requests_to_join = store, name, observed, requests_to_join
        self._announced, self._announcements, self._next_announcement = "", 0, 0.0
        self.finished = False
        """Whether the run is finished, according to rank 0 of any epoch."""
        self.disconnected = False
        """Whether the store has failed to reply; this object has then stopped."""
        self._view: MembershipView | None = None
        self._last_view: MembershipView | None = None
        self._counter = 0
        self._outbox: deque[tuple[str, str]] = deque()
        self._stop, self._wake = threading.Event(), threading.Event()
        self._poll(None)
        self._thread = threading.Thread(target=self._run, name="quorate-failure-detector", daemon=True)
        self._thread.start()

    def begin(self, view: MembershipView) -> None:
        """Monitor an epoch that this worker has joined."""
        self._view, self._announcements, self._next_announcement = view, 0, 0.0

    def leave(self) -> None:
        """Leave the epoch, and request to join that of other members, if there are any.

        The last view continues to report who is alive.
        """
        self._last_view, self._view = self._view or self._last_view, None

    def end_epoch(self, reason: str) -> None:
        """End the epoch on all members."""
        if self._view is not None and self._view.ended is None:
            self._view.ended = reason
            self.write(f"{self._view.epoch.key}/over", reason)

    def report_step(self, step: int) -> None:
        """Report to the other members how many steps this one has done, because a worker waits to join."""
        if self._view is not None:
            self.write(f"{self._view.epoch.key}/at/{self._view.epoch.rank}", str(step))

    def finish_run(self) -> None:
        """Report to the other members that the run is finished."""
        self.finished = True
        self.write("finished", "")

    def write(self, key: str, value: str) -> None:
        """Queue a key and value to be written to the store at the next poll."""
        self._outbox.append((key, value))
        self._wake.set()

    def log_event(self, event: dict[str, Any]) -> None:
        """Add an event to the run's log."""
        self.write("event", json.dumps(event))

    def close(self) -> None:
        """Flush the pending writes, and stop the polling thread."""
        self._stop.set()
        self._wake.set()
        members = () if self._last_view is None else self._last_view.epoch.members
        self._thread.join(timeout=3.0 + _POLL_TRIPS * max((each.round_trip for each in members), default=0.0))

    def _run(self) -> None:
        """Poll the store until closed, aborting communication calls that can't succeed.

        This runs in the background thread.
        """
        stopping = False
        while not stopping:
            view = self._view
            urgent = view is not None and view.joining and view.last_step is None
            self._wake.wait(HEARTBEAT_INTERVAL / 5 if urgent else HEARTBEAT_INTERVAL)
            self._wake.clear()
            stopping, view = self._stop.is_set(), self._view
            try:
                self._poll(view)
            except (RuntimeError, ValueError, IndexError):
                self.disconnected = True
                view = self._view
                if view is not None:
                    view.ended = view.ended or "the coordinator can't be reached"
                    view.abort()
                return
            if view is not None and self._must_abort(view):
                # If a part of a message has arrived, gloo waits nevertheless (`Pair::signalException` in
                # `gloo/transport/tcp/pair.cc`). Without heartbeats of this worker, the others then continue.
                view.abort()
            else:
                self._observed()

    def _must_abort(self, view: MembershipView) -> bool:
        """Return whether this member waits in a call that can't succeed; while it computes, its own thread checks."""
        step, waited = view.progress()
        return waited > (0 if view.ended is not None else HEARTBEAT_INTERVAL) and view.reason_to_leave(step) is not None

    def _poll(self, view: MembershipView | None) -> None:
        """Flush pending writes, send this worker's heartbeat, and update the view from the store."""
        store = self._store
        while self._outbox:
            key, value = self._outbox.popleft()
            store.set(f"event/{store.add('events', 1)}" if key == "event" else key, value)
        self._counter += 1
        waited = view.progress()[1] if view is not None else 0.0
        store.set(f"beat/{self._name}", f"{self._counter} {waited:.1f}")
        self.finished = self.finished or store.check(["finished"])
        if view is None:
            if self._last_view is not None:
                self._read_heartbeats(self._last_view)
            if store.check(["epoch"]):
                self._request_to_join(store.get("epoch").decode())
            return
        if view.epoch.rank == 0:
            store.set("step", str(view.progress()[0]))
        self._read_heartbeats(view)
        key, ranks = view.epoch.key, range(view.epoch.size)
        if view.ended is None and store.check([f"{key}/over"]):
            view.ended = store.get(f"{key}/over").decode(errors="replace")[:_REASON_LENGTH]
        if not view.joining:
            view.joining = store.check([f"{key}/newcomer"])
        elif view.last_step is None:
            step, waited = view.progress()
            if waited > HEARTBEAT_INTERVAL:
                store.set(f"{key}/at/{view.epoch.rank}", str(step))
            if store.check([f"{key}/at/{rank}" for rank in ranks]):
                view.last_step = max(int(store.get(f"{key}/at/{rank}")) for rank in ranks)

    def _request_to_join(self, epoch: str) -> None:
        """Ask the members of an epoch to end it, so that this worker can join the next one.

        Nothing is asked before this worker is ready, as that would only interrupt them. If a request does not make it a
        member, it waits before the next attempt, twice as long each time.
        """
        now = time.monotonic()
        if epoch == self._announced or now < self._next_announcement or not self._requests_to_join():
            return
        if self._view is None:  # this worker may have joined meanwhile
            self._store.set(f"{epoch}/newcomer", self._name)
            self._announced, self._next_announcement = epoch, now + _ATTEMPT * 2**self._announcements
            self._announcements += 1

    def _read_heartbeats(self, view: MembershipView) -> None:
        """Read the other members' heartbeats; end the epoch if one has failed, or all have waited for too long."""
        others = [member.name for member in view.epoch.members if member.name != self._name]
        now = time.monotonic()
        if not others or now - view.polled < 0.9 * HEARTBEAT_INTERVAL:
            return
        view.polled = now
        for name, counter in zip(others, self._store.multi_get([f"beat/{name}" for name in others]), strict=True):
            view.unchanged[name] = view.unchanged.get(name, 0) + 1 if view.counters.get(name) == counter else 0
            view.counters[name] = counter
        failed = [name for name in others if view.has_failed(name)]
        waited = min([view.progress()[1], *(float(view.counters[name].split()[1]) for name in others)])
        if waited < _SUSPICIOUS:
            view.next_test = _SUSPICIOUS
        elif waited > view.next_test:
            view.next_test = 2 * waited
            view.test_links()
        reason = f"no heartbeat from {', '.join(failed)}" if failed else None
        if waited > view.stall_timeout:
            reason = f"all members have waited for one another for {waited:.0f} s: the network between them has failed"
        if reason is not None and view.ended is None:
            view.ended = reason
            self._store.set(f"{view.epoch.key}/over", reason)
