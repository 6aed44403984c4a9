"""Group membership of an elastic run: workers send heartbeats to a lighthouse, which determines the members.

The lighthouse is torchft's, and the only part of torchft that is used, behind the interface of this file. Beside it, a
key-value store holds what members report to one another. Neither has authentication or encryption: anybody who reaches
the coordinator's ports can join the run and read its recipe. So the coordinator should listen on loopback, or on a
network that you trust.

No split brain is possible. A membership needs a quorum: `minimum` members, more than half of the initial ones. And
each acknowledged heartbeat gives a member a lease, which ends before the lighthouse would count the member as failed.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from torch.distributed import TCPStore  # type: ignore[attr-defined]
from torch.distributed.distributed_c10d import PrefixStore, Store

from quorate.core.errors import RunError
from quorate.core.extras import package_install_command
from quorate.core.library_versions import require_supported
from quorate.engines.elastic.store_client import REPLY_TIMEOUT, Unreachable, connect, duration, with_timeout
from quorate.engines.processes.links import Endpoint, Links, require_valid

HEARTBEAT_INTERVAL = 0.1  # seconds
LEASE = 0.5  # seconds after an acknowledged heartbeat in which a member may continue without another
FAILURE_TIMEOUT = 0.8  # seconds without a heartbeat after which a member counts as failed; longer than the lease
_BLIND_LIMIT = 2.0  # seconds without observing the others after which a worker stops its heartbeats
_RENDEZVOUS_RETRY = 1.0  # seconds after which a worker repeats its request to take part
_POLL_TRIPS = 16  # round trips that a worker's failure detector may need for one look at the store, at most
_LONGEST_TRIP = 0.6  # seconds; the lighthouse must get a heartbeat within `FAILURE_TIMEOUT`, one in each round trip
_STRAGGLER_TIMEOUT = 300.0  # seconds that a rendezvous waits for a member that sends heartbeats but is busy


class QuorumLost(RunError):
    """Too few workers are left for a membership."""


@dataclass(frozen=True)
class Member:
    """A worker in a membership, as seen by the other workers.

    Args:
        name: its unique name; names sort by seniority, with workers that write to the run folder first.
        host: the host name of the worker's machine.
        batch: the worker's own batch size; 0 for the program's.
        step: number of steps done in the state that it holds.
        address: IP:PORT at which it listens for tests of connections.
        round_trip: the seconds in which it reaches the coordinator and gets a reply.
    """

    name: str
    host: str
    batch: int
    step: int
    address: str
    round_trip: float = field(default=0.0, compare=False)

    @property
    def endpoint(self) -> Endpoint:
        """The name, host and address at which other workers can reach this member."""
        return Endpoint(self.name, self.host, self.address)


@dataclass(frozen=True)
class Epoch:
    """A membership epoch: the time in which the members stay the same.

    Args:
        number: grows with every change of the members.
        stamp: grows with every rendezvous, even of the same members; nanoseconds.
        members: the members, indexed by rank.
        rank: this worker's rank.
    """

    number: int
    stamp: int
    members: tuple[Member, ...]
    rank: int

    @property
    def key(self) -> str:
        """A name of the epoch, the same on all its members."""
        return f"epoch-{self.number}-{self.stamp}"

    @property
    def size(self) -> int:
        """The number of members."""
        return len(self.members)


class Coordinator:
    """The lighthouse and the key-value store of one elastic run; they end with this object.

    Args:
        host: the address to listen on, and at which workers connect.
        minimum: the quorum.

    Raises:
        RunError: if torchft is not installed, or the address does not belong to this machine.
    """

    def __init__(self, host: str, minimum: int) -> None:
        """Start a torchft lighthouse and a `TCPStore` on free ports of `host`, for at least `minimum` workers."""
        server = _import_torchft().LighthouseServer
        try:
            self._lighthouse = server(
                bind=f"{host}:0",
                min_replicas=minimum,
                join_timeout_ms=round(1000 * _STRAGGLER_TIMEOUT),
                quorum_tick_ms=20,
                heartbeat_timeout_ms=round(1000 * FAILURE_TIMEOUT),
            )
            listening = socket.create_server((host, 0), backlog=1024)
        except (OSError, RuntimeError) as error:
            raise RunError(f"can't listen at `{host}`: {error}", "give an address of this machine to --host") from error
        port = listening.getsockname()[1]
        self._store = TCPStore(
            host, port, is_master=True, wait_for_workers=False, master_listen_fd=listening.detach(), timeout=duration(5)
        )
        self.address = f"{host}:{port}"
        self.store: Store = PrefixStore("quorate", self._store)
        self.store.set("minimum", str(minimum))
        self.store.set("lighthouse", f"http://{host}:{self._lighthouse.address().rsplit(':', 1)[1]}")

    def close(self) -> None:
        """Stop the lighthouse."""
        self._lighthouse.shutdown()


class Membership:
    """A worker's registration with the coordinator. After a disconnection, the worker needs a new one.

    Args:
        address: the coordinator's address, HOST:PORT.
        writes: whether this worker writes to the run's folder.
        batch: this worker's own batch size; 0 for the program's.
        present: whether it sends heartbeats from now on; the others wait for a worker that does.
        log: called with a line of text if this worker's connection to a newcomer fails.

    Attributes:
        name: this worker's member name.
        links: this worker's connections to the other workers.
        store: the store connection of the worker's main thread; the failure detector's thread uses `detector_store`.
        ports: the coordinator's port numbers.

    Raises:
        Unreachable: if the coordinator does not reply.
    """

    def __init__(
        self,
        address: str,
        *,
        writes: bool = True,
        batch: int = 0,
        present: bool = True,
        log: Callable[[str], None] = lambda text: None,
    ) -> None:
        """Register this worker with the coordinator at `address`, and start the heartbeat thread."""
        self.address, self.batch, self.host = address, batch, socket.gethostname()
        self.store, self.detector_store = connect(address), connect(address)
        try:
            self._round_trip = _measure_round_trip(self.store, address)
            self.minimum = int(self.store.get("minimum"))
            number = self.store.add("born", 1)
            lighthouse = self.store.get("lighthouse").decode()
            self.ports = {int(each.rpartition(":")[2]) for each in (address, lighthouse)}
            client = _import_torchft().LighthouseClient
            self._client = with_timeout(3 * REPLY_TIMEOUT, lambda: client(lighthouse, duration(REPLY_TIMEOUT)))
            self.name = f"{'a' if writes else 'b'}{number:05d}-{self.host}"
            self.links = Links(connect(address), self.name, self.host, log)
        except (OSError, RuntimeError, ValueError) as error:
            raise Unreachable(address, refused=False) from error
        self._present = present
        self._acknowledged = time.monotonic()
        self._observed: float | None = None
        self._requested: float | None = None
        self._refused = False
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._send_heartbeats, name="quorate-heartbeat", daemon=True)
        self._thread.start()

    def _send_heartbeats(self) -> None:
        """Send heartbeats to the lighthouse until stopped, except while absent or unable to observe the run."""
        while not self._stop.is_set():
            sent = time.monotonic()
            # A worker that can't observe that the others continue without it must not delay them by its heartbeats.
            blind_limit = _BLIND_LIMIT + _POLL_TRIPS * self._round_trip
            if self._present and (self._observed is None or sent - self._observed < blind_limit):
                try:
                    self._client.heartbeat(self.name, timeout=duration(REPLY_TIMEOUT))
                    self._acknowledged, self._refused = sent, False
                except (OSError, RuntimeError) as error:
                    self._refused = "refused" in str(error)
            self._stop.wait(max(0.0, HEARTBEAT_INTERVAL - (time.monotonic() - sent)))

    def pause_heartbeats(self) -> None:
        """Stop sending heartbeats, so that the other workers don't wait for this one."""
        self._present = False

    def resume_heartbeats(self) -> None:
        """Send heartbeats again.

        Raises:
            Unreachable: if the coordinator does not reply.
        """
        sent = time.monotonic()
        try:
            self._client.heartbeat(self.name, timeout=duration(REPLY_TIMEOUT))
        except (OSError, RuntimeError) as error:
            raise Unreachable(self.address, "refused" in str(error)) from error
        self._acknowledged, self._present = sent, True

    def mark_observed(self) -> None:
        """Record that this worker has just polled the other members; from now on, heartbeats stop if that stops."""
        self._observed = time.monotonic()

    def requests_to_join(self) -> bool:
        """Return whether the lighthouse has this worker's request, so that the next epoch will include it."""
        requested = self._requested
        return requested is not None and time.monotonic() - requested > HEARTBEAT_INTERVAL + self._round_trip / 2

    @property
    def silence(self) -> float:
        """Seconds since the last acknowledged heartbeat was sent."""
        return time.monotonic() - self._acknowledged

    def require_lease(self, patience: float = 3 * REPLY_TIMEOUT) -> None:
        """Wait until this worker has a lease; it has one as long as the coordinator acknowledges heartbeats.

        Raises:
            Unreachable: if the coordinator has not replied for `patience` seconds.
        """
        lease = LEASE + self._round_trip / 2  # the lighthouse counts from the arrival of a heartbeat
        while (silence := self.silence) > lease:
            if silence > patience or self._refused:
                raise Unreachable(self.address, self._refused)
            time.sleep(HEARTBEAT_INTERVAL / 4)

    def wait_for_initial_members(self, patience: float) -> None:
        """Wait until all workers with which the run starts are ready, or for `patience` seconds.

        Raises:
            Unreachable: if the coordinator does not reply.
        """
        until = time.monotonic() + patience
        try:
            self._client.heartbeat(self.name, timeout=duration(REPLY_TIMEOUT))
            self.store.add("ready", 1)
            while time.monotonic() < until and self.store.add("ready", 0) < int(self.store.get("first")):
                time.sleep(HEARTBEAT_INTERVAL)
        except (OSError, RuntimeError) as error:
            raise Unreachable(self.address, refused=False) from error

    def rendezvous(self, step: int, patience: float, waiting: Callable[[float], None]) -> Epoch:
        """Request to take part in the next epoch, and wait for a quorum.

        Args:
            step: number of steps done in the state that this worker holds.
            patience: seconds to wait for a quorum.
            waiting: called about once a second with the seconds waited so far.

        Raises:
            QuorumLost: if there are too few workers.
            Unreachable: if the coordinator does not reply.
        """
        began = time.monotonic()
        while True:
            try:
                self._requested = time.monotonic()
                quorum = self._client.quorum(
                    replica_id=self.name,
                    timeout=duration(_RENDEZVOUS_RETRY + _POLL_TRIPS * self._round_trip),
                    step=step,
                    world_size=1,
                    data={
                        "host": self.host,
                        "batch": self.batch,
                        "address": self.links.own.address,
                        "trip": self._round_trip,
                    },
                )
                return self._parse_quorum(quorum)
            except TimeoutError:
                self.require_lease()
            except (OSError, RuntimeError) as error:
                raise Unreachable(self.address, "refused" in str(error)) from error
            finally:
                self._requested = None
            waited = time.monotonic() - began
            waiting(waited)
            if waited > patience:
                raise QuorumLost(
                    f"for {waited:.0f} s there were fewer than {self.minimum} workers, the minimum of this run",
                    "`quorate resume RUN` continues from the last checkpoint, with other `--workers` if necessary",
                )

    def _parse_quorum(self, quorum: Any) -> Epoch:
        """Validate the lighthouse's reply, in which members' data may be forged, and convert it to an `Epoch`."""
        try:
            members = tuple(
                Member(
                    name=str(each.replica_id),
                    host=str(each.data["host"])[:80],
                    batch=int(each.data["batch"]),
                    step=int(each.step),
                    address=require_valid(str(each.data["address"])),
                    round_trip=max(0.0, min(_LONGEST_TRIP, float(each.data["trip"]))),
                )
                for each in quorum.participants
            )
            rank = [member.name for member in members].index(self.name)
            stamp = quorum.created.seconds * 10**9 + quorum.created.nanos
        except (KeyError, TypeError, ValueError) as error:
            raise RunError(f"the lighthouse at {self.address} sent invalid members: {error}") from error
        if any(member.batch < 0 for member in members):
            raise RunError(f"the lighthouse at {self.address} sent a member with a negative batch size")
        return Epoch(int(quorum.quorum_id), int(stamp), members, rank)

    def is_run_finished(self) -> bool:
        """Return whether the run is finished, so that a late worker must not start it again.

        Raises:
            Unreachable: if the coordinator does not reply.
        """
        try:
            return bool(self.store.check(["finished"]))
        except RuntimeError as error:
            raise Unreachable(self.address, refused=False) from error

    def close(self) -> None:
        """Stop the heartbeats, so that the others soon count this worker as failed."""
        self._stop.set()
        self.links.close()
        self._thread.join(timeout=2 * REPLY_TIMEOUT)


def _measure_round_trip(store: Store, address: str) -> float:
    """Return the shortest time of three calls to the coordinator, or raise a `RunError` if it is too long."""
    times = []
    for _ in range(3):
        began = time.monotonic()
        store.check(["minimum"])
        times.append(time.monotonic() - began)
    if min(times) > _LONGEST_TRIP:
        raise RunError(
            f"a round trip to {address} takes {min(times):.2f} s, but an elastic run allows {_LONGEST_TRIP} s",
            "train in a federation, which has no such limit",
        )
    return min(times)


def _import_torchft() -> Any:
    """Import torchft's coordination module; raise `RunError` if it is not installed."""
    os.environ.setdefault("RUST_LOG", "error")
    require_supported("elastic runs", "torchft")
    try:
        from torchft import coordination
    except ImportError as error:
        raise RunError("elastic runs need the package torchft", package_install_command("torchft")) from error
    return coordination
