"""A TCP connection between every two ranks, for rounds in which each knows what it will receive.

gloo announces each message in both directions before it sends it. That costs a round trip and about 500 bytes, and the
announcements wait behind other messages, so eight ranks leave a third of a slow link unused. Here a message is only its
bytes. The ranks listen where gloo does, and have no encryption either.
"""

from __future__ import annotations

import errno
import json
import os
import selectors
import socket
import threading
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from secrets import token_hex
from typing import NamedTuple, cast

from torch.distributed.distributed_c10d import Store

from quorate.core.group_node import format_ranks
from quorate.engines.interfaces import _find_ipv6_address, interface_address
from quorate.engines.processes.detours import _find_route
from quorate.engines.processes.store_polling import StoreGather

_POLL = 0.02  # seconds between two reads of the store
_CHECK_INTERVAL = 1.0  # seconds between two checks whether another rank has failed to connect
_CONNECT_TIMEOUT = 60.0  # seconds, once all ranks listen
_LONGEST_WAIT = 2e6  # seconds; `poll` takes milliseconds in 32 bits
_WAKE = 1 << 16  # bytes that are worth waking up for
_FAILED = "failed"  # a key of the store
_TOKEN, _RANK = 8, 4  # bytes of a connection's first message


class _Address(NamedTuple):
    """Where a rank listens, and the secret by which it tells the other ranks from stray connections."""

    host: str
    port: int
    token: str

    @property
    def order(self) -> tuple[int, int]:
        """Of two ranks, the greater one connects, as in gloo; relays depend on that."""
        return int(ip_address(self.host)), self.port


def _listen() -> socket.socket:
    """Listen where gloo would: on its interface, else at the address of this machine's name, else on loopback."""
    name = socket.gethostname()
    if "GLOO_SOCKET_IFNAME" in os.environ:
        interface = os.environ["GLOO_SOCKET_IFNAME"].split(",")[0]
        name = interface_address(interface) or _find_ipv6_address(interface) or name
    with suppress(OSError):
        for family, _, _, _, address in socket.getaddrinfo(name, 0, type=socket.SOCK_STREAM):
            with suppress(OSError):
                return socket.create_server(address, family=family, backlog=socket.SOMAXCONN)
    return socket.create_server(("127.0.0.1", 0), backlog=socket.SOMAXCONN)


def _begin_connection(address: _Address) -> socket.socket:
    """Return a socket that becomes writable when it has connected, or has failed to."""
    host, port = _find_route(address.host, address.port)
    family, kind, _, _, target = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
    peer = socket.socket(family, kind)
    peer.setblocking(False)
    if (code := peer.connect_ex(target)) not in (0, errno.EINPROGRESS):
        peer.close()
        raise _describe_failure(address, code)
    return peer


def _describe_failure(address: _Address, code: int) -> ConnectionError:
    return ConnectionError(f"can't connect to {address.host}, port {address.port}: {os.strerror(code)}")


class SocketMesh:
    """One rank's connections. One thread uses them, and any may call `abort`.

    Args:
        store: A part of the store that only these ranks use, and only once.
        timeout: The seconds without any progress after which a call raises `OSError`.
    """

    def __init__(self, store: Store, rank: int, size: int, timeout: float) -> None:
        self._store = store
        self._rank = rank
        self._size = size
        self._timeout = timeout
        self.peers: dict[int, socket.socket] = {}
        self.arrivals = [0.0] * size
        """The seconds that each rank's message has taken in the last `swap`."""
        self._aborted = threading.Event()
        self._next_check = time.monotonic() + _CHECK_INTERVAL

    def connect(self) -> None:
        """Connect to all other ranks, which must call this, too."""
        try:
            self._connect_peers()
        except OSError:
            self._store.set(_FAILED, "")  # so that no rank waits for this one
            raise

    def gather_errors(self, own: str) -> list[str]:
        """Return the errors of all ranks' `connect`, given this rank's, which is "" if it has succeeded."""
        gather = StoreGather(self._store, "errors", self._rank, json.dumps(own), _POLL)
        until = time.monotonic() + self._timeout + _CONNECT_TIMEOUT
        while len(found := gather.read()) < self._size:
            if time.monotonic() > until:
                raise TimeoutError(f"only {len(found)} of {self._size} ranks have tried to connect")
        errors = [json.loads(found[rank]) for rank in range(self._size)]
        return [each for each in errors if each]

    def _connect_peers(self) -> None:
        with _listen() as listener, selectors.DefaultSelector() as selector:
            own = _Address(*listener.getsockname()[:2], token_hex(_TOKEN))  # type: ignore[call-arg]
            selector.register(listener, selectors.EVENT_READ, partial(self._accept, selector, own))
            try:
                # All connections begin at once, and `abort` need not wait for any of them.
                for rank, address in enumerate(self._gather_addresses(own)):
                    if (address.order, rank) < (own.order, self._rank):
                        selector.register(
                            _begin_connection(address), selectors.EVENT_WRITE, partial(self._introduce, rank, address)
                        )
                self._complete_connections(selector, listener)
            finally:
                for key in selector.get_map().values():
                    cast(socket.socket, key.fileobj).close()
        for peer in self.peers.values():
            peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            peer.setblocking(False)

    def _gather_addresses(self, own: _Address) -> list[_Address]:
        gather = StoreGather(self._store, "addresses", self._rank, json.dumps(own), _POLL)
        until = time.monotonic() + self._timeout
        while len(found := gather.read()) < self._size:
            if self._must_give_up(until):
                raise TimeoutError(f"only {len(found)} of {self._size} ranks have begun to connect")
        return [_Address(*json.loads(found[rank])) for rank in range(self._size)]

    def _complete_connections(self, selector: selectors.BaseSelector, listener: socket.socket) -> None:
        """Call the handler of each socket that is ready; a stray connection holds up no rank."""
        until = time.monotonic() + min(self._timeout, _CONNECT_TIMEOUT)
        while len(self.peers) < self._size - 1:
            if self._must_give_up(until):
                missing = format_ranks(sorted(set(range(self._size)) - {self._rank, *self.peers}))
                raise TimeoutError(f"{listener.getsockname()[0]} has no connection with the ranks {missing}")
            for key, _ in selector.select(_POLL):
                if key.fileobj is not listener:
                    selector.unregister(key.fileobj)
                key.data(key.fileobj)

    def _must_give_up(self, until: float) -> bool:
        """Return whether to stop waiting for the other ranks. The store is asked rarely, since it may be far away."""
        now = time.monotonic()
        if self._aborted.is_set() or now > until:
            return True
        if now < self._next_check:
            return False
        self._next_check = now + _CHECK_INTERVAL
        return bool(self._store.check([_FAILED]))

    def _introduce(self, rank: int, address: _Address, peer: socket.socket) -> None:
        """Send the first message of a connection that this rank has begun."""
        self.peers[rank] = peer
        if code := peer.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
            raise _describe_failure(address, code)
        peer.sendall(bytes.fromhex(address.token) + self._rank.to_bytes(_RANK))

    def _accept(self, selector: selectors.BaseSelector, own: _Address, listener: socket.socket) -> None:
        peer, _ = listener.accept()
        selector.register(peer, selectors.EVENT_READ, partial(self._admit, bytes.fromhex(own.token)))

    def _admit(self, token: bytes, peer: socket.socket) -> None:
        """Keep a connection whose first message is that of a rank, and close any other."""
        with suppress(OSError):
            first = peer.recv(_TOKEN + _RANK)
            if first[:_TOKEN] == token:
                self.peers[int.from_bytes(first[_TOKEN:])] = peer
                return
        peer.close()

    def swap(self, leaving: Sequence[memoryview], coming: Sequence[memoryview]) -> None:
        """Send the bytes for each other rank, and fill the buffer for each; this rank's own are ignored."""
        # In this order, the ranks don't all send to the same one at first.
        others = [(self._rank + distance) % self._size for distance in range(1, self._size)]
        left = {
            selectors.EVENT_WRITE: {rank: leaving[rank] for rank in others},
            selectors.EVENT_READ: {rank: coming[rank] for rank in others},
        }
        began = time.monotonic()
        with selectors.PollSelector() as selector:
            for rank in others:
                if events := _find_events(left, rank):
                    self.expect(rank, len(coming[rank]))
                    selector.register(self.peers[rank], events, rank)
            while selector.get_map():
                ready = selector.select(min(self._timeout, _LONGEST_WAIT))
                if not ready:
                    raise TimeoutError(f"no bytes were sent or received for {self._timeout:g} s")
                for key, events in ready:
                    self._transfer(left, key.data, events)
                    if events & selectors.EVENT_READ:
                        self.arrivals[key.data] = time.monotonic() - began
                    if remaining := _find_events(left, key.data):
                        selector.modify(key.fileobj, remaining, key.data)
                    else:
                        selector.unregister(key.fileobj)

    def _transfer(self, left: Mapping[int, dict[int, memoryview]], rank: int, events: int) -> None:
        """Send and receive what a connection takes and has now, and shorten the buffers that are left."""
        peer = self.peers[rank]
        for event, move in ((selectors.EVENT_WRITE, peer.send), (selectors.EVENT_READ, peer.recv_into)):
            if events & event:
                with suppress(BlockingIOError):
                    count = move(left[event][rank])
                    if not count:
                        raise ConnectionError("a peer has closed its connection")
                    left[event][rank] = left[event][rank][count:]
        self.expect(rank, len(left[selectors.EVENT_READ][rank]))

    def expect(self, rank: int, count: int) -> None:
        """Sleep until much of a message has arrived, since waking for each packet takes time from the training."""
        if count:
            with suppress(OSError):  # not all systems have this option
                self.peers[rank].setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, min(count, _WAKE))

    def abort(self) -> None:
        """Make the present call fail, here and on the ranks that wait for this one."""
        self._aborted.set()
        for peer in list(self.peers.values()):
            with suppress(OSError):
                peer.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the connections; what has been sent still arrives."""
        for peer in self.peers.values():
            peer.close()


def _find_events(left: Mapping[int, dict[int, memoryview]], rank: int) -> int:
    """Return the mask of the directions in which bytes are left."""
    return sum(event for event, buffers in left.items() if len(buffers[rank]))
