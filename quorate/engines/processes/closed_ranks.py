"""Lets ranks that accept no connections, as behind a firewall, take part in a process group.

gloo connects every two ranks, and their addresses decide which one dials. So a closed rank dials each open rank in
advance, and keeps that connection spare. When the open rank would dial it, the spare connection becomes the tunnel, and
the closed rank dials another. Two closed ranks meet at rank 0, whose link then carries whatever they exchange.
`quorate.engines.processes.detours` leads gloo into the tunnels.
"""

from __future__ import annotations

import json
import os
import socket
import threading
import time
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from hmac import compare_digest
from queue import Empty, SimpleQueue
from secrets import token_hex
from typing import NamedTuple

from torch.distributed.distributed_c10d import PrefixStore, Store

from quorate.core.errors import RunError
from quorate.engines.hosts.relay import VARIABLE, Address, Relay, _bridge_sockets, _receive_line
from quorate.engines.interfaces import interface_address
from quorate.engines.processes.gloo_interface import find_interface
from quorate.engines.processes.identity import identify_network
from quorate.engines.processes.store_polling import gather_texts

_CONNECT_TIMEOUT = 8.0  # seconds; Linux repeats the first packet after one, three and seven
_LEAVING = 30.0  # seconds for which a rank that has finished keeps its tunnels for the others
_POLL = 0.05  # seconds between two reads of the store
_IDLE = 60  # seconds after which a silent connection is probed, so that a router does not forget it


class _Peer(NamedTuple):
    """What a rank tells all others.

    Args:
        network: The identity of its machine.
        host: The IPv4 address at which gloo listens; "" if there is none.
        relay: The port of its `Relay`.
        spares: The port at which it accepts spare connections.
        token: A secret; that of rank 0 is the run's.
    """

    network: str
    host: str
    relay: int
    spares: int
    token: str


class _Switchboard(Relay):
    """The relay of an open rank, which reaches closed machines through their spare connections."""

    def __init__(self, local: socket.socket, token: str, machines: Collection[str], timeout: float) -> None:
        self._spares = {each: SimpleQueue[socket.socket]() for each in machines}
        self._timeout = timeout
        super().__init__(local, token, machines)

    def listen(self, relay: socket.socket, spares: socket.socket) -> None:
        """Accept other machines' requests on one socket, and their spare connections on the other."""
        self._serve(relay, self._handle_connection)
        self._serve(spares, self._keep_spare)

    def _keep_spare(self, connection: socket.socket) -> None:
        connection.settimeout(_CONNECT_TIMEOUT)
        token, host = json.loads(_receive_line(connection))
        if compare_digest(str(token), self._token):
            spares = self._spares[host]
            spare = connection.dup()  # the caller closes the original
            self._close_with_relay(spare)
            spares.put(spare)

    def _connect(self, to: Address) -> socket.socket:
        host, port = to
        try:
            spare = self._spares[host].get(timeout=self._timeout)
        except Empty:
            raise TimeoutError(f"{host} has not connected") from None
        spare.sendall(b"%d\n" % port)
        return spare


def _offer_connections(own: _Peer, other: _Peer, token: str) -> None:
    """Keep a spare connection to an open rank, and join each that it uses to the port that it names."""

    def bridge(spare: socket.socket, port: int) -> None:
        with spare, suppress(OSError):
            _bridge_sockets(spare, socket.create_connection((own.host, port), _CONNECT_TIMEOUT))

    with suppress(OSError, ValueError):  # the other rank has left
        while True:
            with socket.create_connection((other.host, other.spares), _CONNECT_TIMEOUT) as spare:
                spare.settimeout(None)
                spare.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
                if hasattr(socket, "TCP_KEEPIDLE"):
                    spare.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _IDLE)
                spare.sendall(json.dumps([token, own.host]).encode() + b"\n")
                port = int(_receive_line(spare))
                threading.Thread(target=bridge, args=(spare.dup(), port), daemon=True).start()


@contextmanager
def reach_closed_ranks(
    closed: Collection[int], rank: int, size: int, store: Store, address: str, timeout: float
) -> Iterator[None]:
    """Return a context in which process groups reach the closed ranks; all ranks enter it before they join one.

    Args:
        closed: The ranks that accept no connections. Rank 0 is not among them.
        address: The address of the store's machine.

    Raises:
        RunError: On all ranks, if one that is not listed as closed can't be reached, or the addresses are unsuitable.
    """
    if not closed or VARIABLE in os.environ:  # the launcher has found its own routes
        yield
        return
    store = PrefixStore("closed", store)
    with ExitStack() as stack:
        try:
            _open_tunnels(stack, closed, rank, size, store, address, timeout)
        except RuntimeError as error:
            raise RunError(f"rank {rank}: not all {size} ranks have joined: {str(error).splitlines()[0]}") from error
        yield
        _wait_for_others(store, size)


def _open_tunnels(
    stack: ExitStack, closed: Collection[int], rank: int, size: int, store: Store, address: str, timeout: float
) -> None:
    """Start this rank's relay and spare connections, which `stack` ends, if any machine has only closed ranks."""
    found = find_interface(address, rank, size, store, timeout)
    interface = os.environ.get("GLOO_SOCKET_IFNAME", found or "").partition(",")[0]
    host = (interface and interface_address(interface)) or ""
    relay, spares = (stack.enter_context(socket.create_server((host or "127.0.0.1", 0))) for _ in range(2))
    own = _Peer(identify_network(), host, relay.getsockname()[1], spares.getsockname()[1], token_hex(16))
    peers = [_Peer(*json.loads(each)) for each in gather_texts(store, "peers", rank, size, json.dumps(own), timeout)]
    if len({each.network for each in peers}) == 1:
        return
    _require_distinct_addresses(peers)
    open_hosts = {each.host for other, each in enumerate(peers) if other not in closed}
    closed_hosts = {each.host for each in peers} - open_hosts
    open_peers = {other: each for other, each in enumerate(peers) if each.host in open_hosts}
    _require_reachable(open_peers, rank, size, store, timeout)

    token = peers[0].token
    local = socket.create_server(("127.0.0.1", 0))
    if host in closed_hosts:
        stack.enter_context(closing(Relay(local, token, closed_hosts, (peers[0].host, peers[0].relay))))
        for other in open_peers.values():
            threading.Thread(target=_offer_connections, args=(own, other, token), daemon=True).start()
    else:
        stack.enter_context(closing(_Switchboard(local, token, closed_hosts, timeout))).listen(relay, spares)
    routes = {"own": host, "unreachable": sorted(closed_hosts - {host}), "relay": local.getsockname()[1]}
    os.environ[VARIABLE] = json.dumps(routes | {"token": token})
    stack.callback(os.environ.pop, VARIABLE)


def _require_distinct_addresses(peers: Sequence[_Peer]) -> None:
    """Refuse machines that tunnels can't tell apart, as two homes whose routers give out the same address."""
    for rank, peer in enumerate(peers):
        if not peer.host:
            raise RunError(
                f"rank {rank} has no IPv4 address, which a run with `closed` ranks needs",
                "set GLOO_SOCKET_IFNAME to a network interface that has one",
            )
        for other, earlier in enumerate(peers[:rank]):
            if earlier.host == peer.host and earlier.network != peer.network:
                raise RunError(
                    f"the ranks {other} and {rank} are on different machines, but both have the address {peer.host}",
                    "give one of them another address in its own network",
                )


def _require_reachable(open_peers: dict[int, _Peer], rank: int, size: int, store: Store, timeout: float) -> None:
    """Try to connect to each open rank, since gloo would wait for its whole timeout, and name no rank."""

    def is_unreachable(other: int) -> bool:
        try:
            socket.create_connection((open_peers[other].host, open_peers[other].spares), _CONNECT_TIMEOUT).close()
        except OSError:
            return True
        return False

    with ThreadPoolExecutor(len(open_peers)) as threads:
        failed = [
            other for other, fails in zip(open_peers, threads.map(is_unreachable, open_peers), strict=True) if fails
        ]
    for source, text in enumerate(gather_texts(store, "failed", rank, size, json.dumps(failed), timeout)):
        for other in json.loads(text):
            raise RunError(
                f"rank {source} can't connect to rank {other} at {open_peers[other].host}, which is not `closed`",
                f"add {other} to `closed` in [collective], or let its machine accept TCP connections on all ports",
            )


def _wait_for_others(store: Store, size: int) -> None:
    """Wait until all ranks have finished, since their last messages may still be in this process's tunnels."""
    until = time.monotonic() + _LEAVING
    with suppress(RuntimeError):  # the store has ended with rank 0
        finished = store.add("finished", 1)
        while finished < size and time.monotonic() < until:
            time.sleep(_POLL)
            finished = store.add("finished", 0)
