"""Heartbeats of real workers, so that an error names the rank that has failed or is late, not its neighbour.

Each rank writes a heartbeat about once a second, from a thread of its own, to the key-value store of the process group.
When a collective fails or times out, the others read them.

On a saturated link, heartbeats queue behind the run's messages, and some are lost and sent again. So each heartbeat
says how long its rank has lately needed to read the store, and the others wait longer for a rank with a slow link.
Such a rank also writes less often, since all heartbeats share the link of the store's machine.
"""

from __future__ import annotations

import json
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from functools import cached_property, partial
from typing import Any

import torch.distributed as dist
from torch.distributed.distributed_c10d import Store

_INTERVAL = 1.0  # seconds between two heartbeats
_INTERVAL_IN_TRIPS, _LONGEST_INTERVAL = 20, 30.0  # on a slow link, in round trips to the store and in seconds
_TIMEOUT = 3.5  # seconds without a heartbeat after which a rank counts as failed
_EXTRA_READS, _MAX_EXTRA = 5, 30.0  # the timeout grows by the time of so many reads, but by at most so many seconds
_RECENT_READS = 16
_REQUEST = "board/request"  # exists once a rank has asked the others to report each new position


@dataclass(frozen=True)
class Heartbeat:
    """The state that a rank reports in each heartbeat.

    Args:
        host: name of the rank's machine.
        step: the rank's current step, starting at 1.
        calls: the number of communication calls that it has started.
        doing: the call that it waits for, or "computing".
        failed: why its program has failed; None if it has not.
        ended: whether its program has returned.
        beat: a counter that grows with every heartbeat.
        read_seconds: the longest time that one of its recent reads of the heartbeats took.
        delay: the seconds by which the next heartbeat is put off, on a slow link.
        position: numbers that tell how far the rank's script is.
    """

    host: str
    step: int
    calls: int
    doing: str
    failed: str | None
    ended: bool
    beat: int
    read_seconds: float = 0.0
    delay: float = 0.0
    position: tuple[int, ...] = ()

    @property
    def timeout(self) -> float:
        """Seconds without a further heartbeat after which the rank counts as failed."""
        delay = min(_LONGEST_INTERVAL, max(0.0, self.delay))
        return _TIMEOUT + delay + min(_MAX_EXTRA, max(0.0, _EXTRA_READS * self.read_seconds))


class HeartbeatMonitor:
    """Writes a rank's heartbeats, and reads those of all ranks.

    Args:
        store: the process group's store; each heartbeat of a rank overwrites the previous one.
        state: returns the rank's own (step, calls, doing).
        on_lost: callback that receives a log line for each rank that fails while the run continues; it is called on one
            rank of each machine. None if such a failure ends the run.
        patience: seconds for which a silent rank may only be pausing, and so does not count as failed.
    """

    def __init__(
        self,
        store: Store,
        rank: int,
        size: int,
        host: str,
        state: Callable[[], tuple[int, int, str]],
        on_lost: Callable[[str], None] | None = None,
        patience: float = 0.0,
    ) -> None:
        """Write this rank's first heartbeat to the store, and start the thread that writes the later ones."""
        self._lost = set[int]()
        self._patience = patience
        self._store, self._rank, self._size, self._host, self._state = store, rank, size, host, state
        self._failed: str | None = None
        self._ended = False
        self._beat = 0
        self._have_all_joined = False
        self._read_seconds = deque([0.0], maxlen=_RECENT_READS)
        self._delay = 0.0
        self._next_delay = 0.0
        self._describe_position: Callable[[], Sequence[int]] = tuple
        self._is_requested = False
        self._writer = store
        with suppress(RuntimeError):  # a custom store may not implement `clone`
            self._writer = store.clone()  # a slow read blocks its own connection
        self._last: dict[int, tuple[int | None, float]] = {}  # by rank: last counter, and when it was first seen
        self._lock = threading.Lock()
        self._stop = threading.Event()
        self.post()
        # Reads have a thread of their own, so that they don't hold up the heartbeats. A run that continues without a
        # lost rank must learn of it soon, so its heartbeats are never delayed.
        jobs = (self._beat_once, partial(self._report_lost, on_lost) if on_lost else self._time_round_trip)
        self._threads = [
            threading.Thread(target=self._repeat, args=(job,), name="quorate-heartbeats", daemon=True) for job in jobs
        ]
        for thread in self._threads:
            thread.start()

    def post(self, failed: str | None = None, ended: bool = False) -> None:
        """Write a heartbeat now."""
        with self._lock:
            self._failed, self._ended, self._beat = failed or self._failed, ended or self._ended, self._beat + 1
            step, calls, doing = self._state()
            slowest = max(self._read_seconds.copy())
            counts = (self._beat, round(slowest, 3), self._delay)
            position = tuple(self._describe_position())
            heartbeat = Heartbeat(self._host, step, calls, doing, self._failed, self._ended, *counts, position)
            self._writer.set(f"board/{self._rank}", json.dumps(asdict(heartbeat), separators=(",", ":")))

    def _request_positions(self) -> None:
        """Ask all ranks to write a heartbeat at each new position; they learn of that within an interval."""
        if not self._is_requested:
            self._is_requested = True
            self._store.set(_REQUEST, "")

    @property
    def interval(self) -> float:
        """The present seconds between two heartbeats of this rank."""
        return _INTERVAL + self._delay

    def _beat_once(self) -> None:
        """Write a heartbeat that announces the delay of the next one."""
        self._delay = self._next_delay
        self.post()

    @cached_property
    def _timed_store(self) -> Store:
        """A connection on which no other call is waiting."""
        store: Store = self._store.clone()
        return store

    def _time_round_trip(self) -> None:
        """Look for a request, and choose the delay of later heartbeats by the time of that round trip."""
        store = self._timed_store
        began = time.monotonic()
        if store.check([_REQUEST]):
            self._is_requested = True
        interval = min(_INTERVAL_IN_TRIPS * (time.monotonic() - began), _LONGEST_INTERVAL)
        # The link may be idle just now, so the delay shrinks slowly.
        self._next_delay = round(max(interval - _INTERVAL, 0.8 * self._delay - _INTERVAL / 10, 0.0), 1)

    def _repeat(self, job: Callable[[], None]) -> None:
        """Call a function at the interval of the heartbeats, until stopped or the store has ended."""
        while not self._stop.wait(self.interval):
            try:
                job()
            except (RuntimeError, dist.DistError):
                return  # the store has ended, and the run with it

    def _report_lost(self, report: Callable[[str], None]) -> None:
        """Report each newly failed rank once, if this is the lowest surviving rank on its machine."""
        failed, heartbeats = self.failed_ranks(), self._read_heartbeats()
        here = [rank for rank, each in heartbeats.items() if each.host == self._host and rank not in failed]
        for rank in sorted(failed.keys() - self._lost):
            self._lost.add(rank)
            if self._rank == min(here):
                report(f"rank {rank} ({heartbeats[rank].host}) is lost, the run continues without it: {failed[rank]}")

    def close(self) -> None:
        """Stop the heartbeats."""
        self._stop.set()
        for thread in self._threads:
            thread.join(timeout=2 * _INTERVAL)

    def _read_heartbeats(self) -> dict[int, Heartbeat]:
        """Return the latest heartbeat in the store for each rank that has written one.

        They are read in one call, since each round trip to the store queues behind the run's messages on a slow link.
        """
        keys = {rank: f"board/{rank}" for rank in range(self._size)}
        self._have_all_joined = self._have_all_joined or self._store.check(list(keys.values()))
        if not self._have_all_joined:  # reading a missing key would block
            keys = {rank: key for rank, key in keys.items() if self._store.check([key])}
        start = time.monotonic()
        values = self._store.multi_get(list(keys.values())) if keys else []
        self._read_seconds.append(time.monotonic() - start)
        return dict(zip(keys, map(_parse_heartbeat, values), strict=True))

    def current_activity(self, rank: int) -> str:
        """Return the call that a rank waits for, or "computing"; "" if it has no recent heartbeat."""
        try:
            heartbeat = self._read_heartbeats().get(rank)
        except (RuntimeError, dist.DistError):
            return ""
        if heartbeat is None:
            return ""
        beat, since = self._last.get(rank, (None, 0.0))
        return "" if beat == heartbeat.beat and time.monotonic() - since > _TIMEOUT else heartbeat.doing

    def failed_ranks(self) -> dict[int, str]:
        """Return the ranks that have failed, and why; to be called repeatedly, since it compares with earlier calls.

        A rank whose program has failed counts only when it has closed its connections, or its heartbeats have ended:
        messages that it sent before may still arrive.
        """
        now, reasons = time.monotonic(), {}
        try:
            heartbeats = self._read_heartbeats()
        except (RuntimeError, dist.DistError):
            return {}
        for rank, heartbeat in heartbeats.items():
            beat, since = self._last.get(rank, (None, now))
            if beat != heartbeat.beat:
                since = time.monotonic()  # not `now`: the time of a slow read is no silence of that rank
            self._last[rank] = heartbeat.beat, since
            timed_out = now - since > max(heartbeat.timeout, 0.0 if heartbeat.failed else self._patience)
            if rank == self._rank or not (timed_out or heartbeat.ended):
                continue
            if heartbeat.failed:
                reasons[rank] = f"it failed in step {heartbeat.step}: {heartbeat.failed}"
            elif not heartbeat.ended:
                reasons[rank] = _describe_silence(heartbeat)
        return reasons

    def departed_ranks(self) -> dict[int, str]:
        """Return the ranks that have failed or whose programs have ended, each with the reason."""
        return {
            rank: "its program has ended" for rank, each in self._read_heartbeats().items() if each.ended
        } | self.failed_ranks()

    def is_ahead(self, rank: int, calls: int) -> bool:
        """Return whether a rank has started more than `calls` communication calls, and is waiting in one."""
        heartbeat = self._read_heartbeats().get(rank)
        return heartbeat is not None and heartbeat.calls > calls and heartbeat.doing != "computing"

    def diagnose(self, calls: int, members: Collection[int] | None = None) -> str:
        """Name the ranks that hold up this rank's call number `calls`; may take a few seconds.

        Args:
            members: the ranks that take part in the call; others can't be late for it. None: all.

        Returns:
            A clause such as "rank 2 (b) is late: it is in step 17, computing".
        """
        unknown = "all ranks are alive, so the network between them has failed or is too slow"
        return self.culprits(calls, members) or unknown

    def culprits(self, calls: int, members: Collection[int] | None = None) -> str:
        """Describe the ranks that hold up a call, like `diagnose`, but return "" if there are none."""
        try:
            first = self._read_heartbeats()
            failed = {rank for rank, heartbeat in first.items() if heartbeat.failed and rank != self._rank}
            if not failed:
                time.sleep(max((each.timeout for each in first.values()), default=_TIMEOUT))
            second = self._read_heartbeats()
        except (RuntimeError, dist.DistError):
            return "the run's key-value store, on rank 0's host or in torchrun's agent, can't be reached any more"
        clauses = []
        for rank in range(self._size):
            if rank == self._rank:
                continue
            heartbeat = second.get(rank)
            if heartbeat is None:
                clauses.append(f"rank {rank} has never joined")
                continue
            name, takes_part = f"rank {rank} ({heartbeat.host})", members is None or rank in members
            if heartbeat.failed:
                clauses.append(f"{name} failed in step {heartbeat.step}: {heartbeat.failed}")
            elif heartbeat.ended and takes_part:
                clauses.append(f"{name} has ended its program after {heartbeat.calls} calls")
            elif not failed and rank in first and heartbeat.beat == first[rank].beat:
                clauses.append(f"{name} has crashed, or is suspended or disconnected: {_describe_silence(heartbeat)}")
            elif heartbeat.calls < calls and takes_part:
                clauses.append(f"{name} is late: it is in step {heartbeat.step}, {heartbeat.doing}")
        return "; ".join(clauses)


def _describe_silence(last: Heartbeat) -> str:
    """Return the error clause for a rank whose heartbeats have stopped, given its last one."""
    return f"no heartbeat for over {_TIMEOUT + last.delay:g} s; the last one was from step {last.step}, {last.doing}"


def _parse_heartbeat(raw: Any) -> Heartbeat:
    """Parse a heartbeat defensively: the store has no authentication, so anybody may have written it."""
    try:
        held = json.loads(raw)
        return Heartbeat(
            str(held["host"])[:80],
            int(held["step"]),
            int(held["calls"]),
            str(held["doing"])[:200],
            str(held["failed"])[:500] if held["failed"] is not None else None,
            bool(held["ended"]),
            int(held["beat"]),
            float(held["read_seconds"]),
            float(held["delay"]),
            tuple(map(int, held["position"])),
        )
    except (ValueError, KeyError, TypeError, OverflowError, RecursionError):
        return Heartbeat("unknown", 0, 0, "in an unreadable state", None, False, -1)
