"""The server's state of the clients that take part in a program whose ranks exchange messages."""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from quorate.engines.grpc.control_plane import ClientStatus
from quorate.engines.grpc.relay.protocol import Finished, SignedKey
from quorate.engines.grpc.relay.session import Session
from quorate.engines.grpc.stream import ClientStream


@dataclass(frozen=True)
class Ranks:
    """The assignment of a program's ranks to processes: client i has rank i.

    Args:
        clients: number of clients.
        hosted: whether the server's process runs one more rank, the last.
        may_leave: ranks without which the program continues.
    """

    clients: int
    hosted: bool
    may_leave: frozenset[int]

    @property
    def size(self) -> int:
        """The number of ranks."""
        return self.clients + self.hosted


@dataclass(eq=False)
class Member:
    """The server's record of one client, which persists across reconnections.

    Args:
        disconnected_at: when its last stream ended.
        process: random id of the client's process.
        stream: None while it is disconnected.
        last_seen: when its last message arrived; None before its first connection.
        interval: seconds between two heartbeats; None if the client sends none.
        silences: number of times that the client was disconnected for missing heartbeats.
        gone: why the run continues without it; "" while it takes part.
        steps: number of completed steps.
        finished: the client's final message, once its program has ended.
    """

    number: int
    disconnected_at: float
    name: str = ""
    facts: Mapping[str, float] = field(default_factory=dict)
    process: str = ""
    key: SignedKey | None = None
    session: Session = field(default_factory=Session)
    stream: ClientStream | None = None
    last_seen: float | None = None
    interval: float | None = None
    silences: int = 0
    gone: str = ""
    steps: int = 0
    finished: Finished | None = None
    bytes_up: int = 0
    bytes_down: int = 0

    def write(self, data: bytes) -> None:
        """Send bytes over the present stream."""
        assert self.stream is not None
        self.bytes_down += len(data)
        self.stream.send_bytes(data)

    def exceeded_heartbeat_timeout(self, now: float, keepalive: float) -> float | None:
        """Return the heartbeat timeout in seconds if this connected client has exceeded it, else None.

        The client may be frozen, its machine asleep, or its link so slow that one message takes longer than the
        timeout. So the timeout doubles each time that the client is disconnected for this reason.

        Args:
            keepalive: the server's keepalive interval in seconds.
        """
        if self.stream is None or self.interval is None or self.last_seen is None:
            return None
        most = 2.0 ** (1 + self.silences) * max(self.interval, keepalive)
        return most if now - self.last_seen > most else None

    def status(self, started: bool) -> ClientStatus:
        """Return the client's state, as `quorate federation status` shows it."""
        if self.gone:
            state = "shut out"
        elif self.stream is None:
            state = "never seen" if self.last_seen is None else "away"
        elif not started:
            state = "waiting"
        else:
            state = "asked" if self.finished is None else "replied"
        seen = None if self.last_seen is None else time.monotonic() - self.last_seen
        traffic = self.bytes_up, self.bytes_down
        return ClientStatus(self.number, self.name, state, seen, self.steps, *traffic, 0, self.gone)


def common_step(steps: Sequence[Sequence[int] | None]) -> int:
    """Return the latest step for which all ranks have a checkpoint; 0 if there is none.

    Args:
        steps: each rank's checkpointed steps; None for a rank that needs no checkpoint.
    """
    sets = [set(each) for each in steps if each is not None]
    return max(set.intersection(*sets), default=0) if sets else 0
