"""Tests which workers of an elastic run can connect to one another, and not only to the coordinator.

A process group needs a connection between each two of its members. In gloo, the worker with the larger address connects
to the other (`Device::isInitiator` in `gloo/transport/tcp/device.cc`); so only this direction is tested. Each worker
listens on a port of its own for that, at the address that it gives gloo.

The members of a new epoch test all their connections before they initialise its process group. A worker that wants to
join tests its own with the members of the current epoch, while they train.
"""

from __future__ import annotations

import json
import os
import socket
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import ip_address

from torch.distributed.distributed_c10d import Store

from quorate.engines.interfaces import interface_address

_CONNECT_TIMEOUT = 2.0  # seconds; Linux repeats the first packet after one
_BUSY_CONNECT_TIMEOUT = 5.0  # seconds, while training may use a link to capacity; Linux repeats it after one and three
_ANSWER_TIMEOUT = _CONNECT_TIMEOUT + 1.0  # seconds in which a member reports on its connection to a newcomer
_POLL_INTERVAL = 0.2  # seconds between two looks for newcomers
_SHORT_POLL = 0.01  # seconds between two reads of the store, while training is interrupted
_REASON_LENGTH = 100  # characters of an error that another worker reports


@dataclass(frozen=True)
class Endpoint:
    """Where a worker can be reached.

    Args:
        name: the worker's name.
        host: name of the worker's machine.
        address: IP:PORT at which it listens for tests of connections.
    """

    name: str
    host: str
    address: str

    def connects_to(self, other: Endpoint) -> bool:
        """Return whether this worker is the one that initiates gloo's connection with the other worker."""
        return _address_order(self.address) > _address_order(other.address)

    def __str__(self) -> str:
        return f"{self.host} ({self.address.rpartition(':')[0]})"


@dataclass(frozen=True)
class BrokenLink:
    """Two workers that can't connect.

    Args:
        source: the worker that has tried.
        target: the other one.
        error: why it has failed.
    """

    source: Endpoint
    target: Endpoint
    error: str

    def __str__(self) -> str:
        return f"{self.source} can't connect to {self.target}: {self.error}"


def require_valid(address: str) -> str:
    """Validate and return an address that another worker has given.

    Raises:
        ValueError: if it is not IP:PORT.
    """
    _address_order(address)
    return address


def _address_order(address: str) -> tuple[bytes, int]:
    """Return an IP:PORT address as the (packed IP, port) pair by which gloo orders workers."""
    host, _, port = address.rpartition(":")
    return ip_address(host).packed, int(port)


def largest_group(size: int, broken: Iterable[tuple[int, int]]) -> list[int]:
    """Return the largest group of ranks that can all reach one another; ties go to the lowest ranks.

    This is the complement of a minimum vertex cover, found by branching. networkx has it, too, but training stands
    still while it is imported.
    """
    unreachable: dict[int, set[int]] = {rank: set() for rank in range(size)}
    for one, other in broken:
        unreachable[one].add(other)
        unreachable[other].add(one)

    def search(ranks: set[int]) -> list[int]:
        """Return the largest fully connected subset of `ranks`, branching on the rank with the most broken links."""
        worst = max(sorted(ranks, reverse=True), key=lambda rank: len(unreachable[rank] & ranks))
        lost = unreachable[worst] & ranks
        if not lost:
            return sorted(ranks)
        groups = [search(ranks - {worst})]
        if len(lost) > 1:  # else all are pairs, which lose the higher rank
            groups.append(search(ranks - lost))
        return min(groups, key=lambda group: (-len(group), group))

    return search(set(range(size)))


def describe_excluded_workers(links: Sequence[str], left_out: Sequence[str]) -> str:
    """Return a message about workers that are left out of a run because some connections fail."""
    return (
        f"{'; '.join(links)}\nthe run continues without {', '.join(left_out)} until they can connect: allow TCP"
        " connections between these machines, on all ports"
    )


class Links:
    """Tests this worker's connections to other workers, and accepts their test connections until it is closed.

    Args:
        store: the run's key-value store.
        name: this worker's name.
        host: name of this worker's machine.
        log: callback for a message if a worker is left out of the run because of one of this worker's connections.
    """

    def __init__(self, store: Store, name: str, host: str, log: Callable[[str], None] = lambda text: None) -> None:
        """Open a listening socket, and start a thread that accepts other workers' test connections."""
        self._store, self._log = store, log
        self._listening = _listen()
        self._listening.settimeout(_POLL_INTERVAL)
        address, port = self._listening.getsockname()[:2]
        self.own = Endpoint(name, host, f"{address}:{port}")
        self._newcomers, self._pending = store.add("newcomers", 0), set[int]()
        self._logged = set[str]()
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._serve, name="quorate-links", daemon=True)
        self._thread.start()

    def find_broken_links(self, key: str, members: Sequence[Endpoint], check: Callable[[], None]) -> list[BrokenLink]:
        """Test the connections among the members of a new epoch, and return the broken ones; every member calls this.

        Args:
            key: the epoch's key prefix in the store.
            members: the members' endpoints, by rank.
            check: called repeatedly while this worker waits for the others; raises an error if the epoch has ended.
        """
        self._store.set(f"{key}/broken/{self.own.name}", json.dumps(self._probe_connections(members)))
        keys = [f"{key}/broken/{each.name}" for each in members]
        while not self._store.check(keys):
            check()
            time.sleep(_SHORT_POLL)
        self._logged -= {each.name for each in members}
        reports = zip(self._store.multi_get(keys), members, strict=True)
        return [link for report, each in reports for link in _parse_report(report, each, members)]

    def find_broken_links_to(self, members: Sequence[Endpoint]) -> list[BrokenLink]:
        """Test the connections between this newly joining worker and an epoch's members, and return the broken ones.

        A member that does not answer in time has ended, or is suspended: this says nothing about the connection.
        """
        number = self._store.add("newcomers", 1)
        key, everybody = f"newcomer/{number}", [self.own, *members]
        about = {"endpoint": vars(self.own), "members": [each.name for each in members]}
        self._store.set(key, json.dumps(about))
        self._store.set(f"{key}/{self.own.name}", json.dumps(self._probe_connections(members)))
        self._wait_for([f"{key}/{each.name}" for each in members if each.connects_to(self.own)])
        return [link for each in everybody for link in self._read_report(f"{key}/{each.name}", each, everybody)]

    def log(self, broken: Sequence[BrokenLink], left_out: Sequence[str]) -> None:
        """Log once which workers are left out of the run, if this worker is at one end of a broken link."""
        concerned = any(self.own in (link.source, link.target) for link in broken)
        if concerned and not self._logged >= set(left_out):
            self._logged |= set(left_out)
            self._log(describe_excluded_workers([str(link) for link in broken], left_out))

    def _wait_for(self, reports: list[str]) -> None:
        """Wait until the given report keys are in the store, or the timeout has passed."""
        until = time.monotonic() + _ANSWER_TIMEOUT
        while reports and not self._store.check(reports) and time.monotonic() < until:
            time.sleep(_SHORT_POLL)

    def test_while_busy(self, members: Sequence[Endpoint], report: Callable[[str], None]) -> None:
        """Test this worker's outgoing connections in a background thread, while training may be using the links.

        Args:
            report: called with a reason, on another thread, if one is broken.
        """

        def test() -> None:
            """Probe the connections to the members, and report the broken ones, if any."""
            errors = self._probe_connections(members, _BUSY_CONNECT_TIMEOUT)
            broken = [BrokenLink(self.own, each, errors[each.name]) for each in members if each.name in errors]
            if broken:
                report("; ".join(map(str, broken)))

        threading.Thread(target=test, name="quorate-links-test", daemon=True).start()

    def _probe_connections(self, others: Sequence[Endpoint], timeout: float = _CONNECT_TIMEOUT) -> dict[str, str]:
        """Try connecting to each worker that gloo would connect to from here; return the errors by worker name."""
        targets = [each for each in others if self.own.connects_to(each)]
        if not targets:
            return {}
        with ThreadPoolExecutor(len(targets)) as threads:
            errors = threads.map(lambda each: _try_connect(each.address, timeout), targets)
            return {each.name: error for each, error in zip(targets, errors, strict=True) if error is not None}

    def _read_report(self, key: str, source: Endpoint, others: Sequence[Endpoint]) -> list[BrokenLink]:
        """Read the broken links that a worker has reported in the store, if it has."""
        return _parse_report(self._store.get(key), source, others) if self._store.check([key]) else []

    def _serve(self) -> None:
        """Accept other workers' test connections, and test the connections to newcomers, until closed."""
        with suppress(RuntimeError):  # the coordinator has ended; the program's thread notices it, too
            while not self._stop.is_set():
                with suppress(TimeoutError):
                    self._listening.accept()[0].close()
                if not self._stop.is_set():
                    self._answer_newcomers()

    def _answer_newcomers(self) -> None:
        """Start a thread that tests the connection to each newcomer that has registered in the store."""
        count = self._store.add("newcomers", 0)
        self._pending |= set(range(self._newcomers + 1, count + 1))
        self._newcomers = count
        for number in sorted(self._pending):
            if self._store.check([f"newcomer/{number}"]):
                self._pending.discard(number)
                threading.Thread(target=self._test_newcomer, args=(f"newcomer/{number}",), daemon=True).start()

    def _test_newcomer(self, key: str) -> None:
        """Test the connection to a newcomer, if this worker is a member of the epoch that it wants to join."""
        with suppress(RuntimeError):  # the coordinator has ended
            try:
                about = json.loads(self._store.get(key))
                newcomer = Endpoint(**about["endpoint"])
                source, target = (self.own, newcomer) if self.own.connects_to(newcomer) else (newcomer, self.own)
                concerned = self.own.name in about["members"]
            except (ValueError, KeyError, TypeError, AttributeError):
                return  # it is forged
            if not concerned:
                return
            if source is self.own:
                self._store.set(f"{key}/{source.name}", json.dumps(self._probe_connections([newcomer])))
            self._wait_for([f"{key}/{source.name}"])
            self.log(self._read_report(f"{key}/{source.name}", source, [target]), [newcomer.name])

    def close(self) -> None:
        """Stop listening."""
        self._stop.set()
        _try_connect(self.own.address, _POLL_INTERVAL)  # which wakes the thread
        self._thread.join(timeout=_ANSWER_TIMEOUT)
        self._listening.close()


def _parse_report(report: bytes, source: Endpoint, others: Sequence[Endpoint]) -> list[BrokenLink]:
    """Return the broken links in a worker's report; a malformed one is ignored."""
    try:
        errors = dict(json.loads(report))
    except (ValueError, TypeError):
        return []
    return [BrokenLink(source, each, str(errors[each.name])[:_REASON_LENGTH]) for each in others if each.name in errors]


def _listen() -> socket.socket:
    """Listen at the address that gloo uses: that of the given interface, or that of this machine's name."""
    interface = os.environ.get("GLOO_SOCKET_IFNAME", "").partition(",")[0]
    address = interface_address(interface) if interface else None
    try:
        return socket.create_server((address or socket.gethostname(), 0), backlog=128)
    except OSError:
        return socket.create_server(("127.0.0.1", 0), backlog=128)


def _try_connect(address: str, timeout: float) -> str | None:
    """Try a TCP connection to an address; return the error text, or None on success."""
    host, _, port = address.rpartition(":")
    try:
        with socket.create_connection((host, int(port)), timeout=timeout):
            return None
    except OSError as error:
        return error.strerror or str(error)
