"""A TCP relay: a third machine forwards the connections of two that can't reach each other.

Each machine of such a run has a relay. Its first line on a connection says what to do with the rest:

Keys:
    token: the run's secret token; without it, the connection is closed.
    to: forward the bytes to this address, [IP, port], of a machine of the run.
    open: listen on a port of this machine only, and forward each connection to that address through the third machine's
        relay; the answer is the port.
"""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Callable, Collection
from contextlib import suppress
from hmac import compare_digest

VARIABLE = "QUORATE_DETOURS"
"""The environment variable that configures relays for a worker that can't reach all other machines.

It holds JSON with the address of the worker's `own` machine, the addresses of `unreachable` machines, the port of its
machine's `relay`, and the `token`.
"""
_TIMEOUT = 5.0  # seconds to connect
_LINE, _PART = 4096, 1 << 20  # bytes

Address = tuple[str, int]


class Relay:
    """Forwards connections of one run until it is closed.

    Args:
        listening: socket that accepts connections from other machines and from this one.
        machines: IP addresses to which connections may lead.
        third: address of the relay on the machine that all others reach; None on that machine.
    """

    def __init__(
        self, listening: socket.socket, token: str, machines: Collection[str], third: Address | None = None
    ) -> None:
        """Start accepting TCP connections on the listening socket, to forward them between the run's machines."""
        self._token, self._machines, self._third = token, frozenset(machines), third
        self._sockets: list[socket.socket] = []
        self._is_closed = False
        self._lock = threading.Lock()
        self._serve(listening, self._handle_connection)

    def _close_with_relay(self, connection: socket.socket) -> None:
        """Close a socket when the relay is closed, or now if that has happened while its request was handled."""
        with self._lock:
            self._sockets.append(connection)
            if not self._is_closed:
                return
        self.close()

    def _serve(self, listening: socket.socket, answer: Callable[[socket.socket], None]) -> None:
        """Accept connections on a socket in a background thread, and pass each to `answer`."""
        self._close_with_relay(listening)
        threading.Thread(target=_accept, args=(listening, answer), daemon=True).start()

    def _handle_connection(self, connection: socket.socket) -> None:
        """Check the token in a connection's first line, then serve its request.

        The request is either to forward the connection or to open a local port.
        """
        connection.settimeout(_TIMEOUT)
        asked = json.loads(_receive_line(connection))
        if not compare_digest(str(asked["token"]), self._token):
            return
        address, port = asked.get("to") or asked["open"]
        if address not in self._machines:
            return
        if "to" in asked:
            _bridge_sockets(connection, self._connect((address, int(port))))
            return
        local = socket.create_server(("127.0.0.1", 0))
        self._serve(local, lambda mine: self._forward_via_third(mine, (address, int(port))))
        connection.sendall(b"%d\n" % local.getsockname()[1])

    def _forward_via_third(self, connection: socket.socket, to: Address) -> None:
        """Forward a connection to an address through the third machine's relay, or directly on that machine."""
        if self._third is None:
            _bridge_sockets(connection, self._connect(to))
            return
        other = socket.create_connection(self._third, _TIMEOUT)
        other.sendall(json.dumps({"token": self._token, "to": to}).encode() + b"\n")
        _bridge_sockets(connection, other)

    def _connect(self, to: Address) -> socket.socket:
        """Return a connection to an address of another machine."""
        return socket.create_connection(to, _TIMEOUT)

    def close(self) -> None:
        """Accept no more connections."""
        with self._lock:
            self._is_closed = True
            sockets, self._sockets = self._sockets, []
        for each in sockets:
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()


def open_tunnel(relay: Address, token: str, to: Address) -> int:
    """Ask this machine's relay to forward a local port to the address `to`, and return that port."""
    with socket.create_connection(relay, _TIMEOUT) as connection:
        connection.sendall(json.dumps({"token": token, "open": to}).encode() + b"\n")
        return int(_receive_line(connection))


def _accept(listening: socket.socket, answer: Callable[[socket.socket], None]) -> None:
    """Accept connections until the socket is closed, and handle each with `answer` in its own thread."""

    def run(connection: socket.socket) -> None:
        """Handle one connection with `answer` and close it, ignoring network errors and malformed input."""
        with connection, suppress(OSError, ValueError, KeyError, TypeError):
            answer(connection)

    with suppress(OSError):
        while True:
            threading.Thread(target=run, args=(listening.accept()[0],), daemon=True).start()


def _receive_line(connection: socket.socket) -> bytes:
    """Receive one line, without consuming any bytes after it."""
    line = b""
    while not line.endswith(b"\n") and len(line) < _LINE and (part := connection.recv(1)):
        line += part
    return line


def _bridge_sockets(one: socket.socket, other: socket.socket) -> None:
    """Forward bytes in both directions until both ends have finished."""
    with one, other:
        for each in (one, other):
            each.settimeout(None)
            each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        back = threading.Thread(target=_forward, args=(other, one), daemon=True)
        back.start()
        _forward(one, other)
        back.join()


def _forward(source: socket.socket, to: socket.socket) -> None:
    """Copy bytes from `source` to `to` until the source ends, then shut down writing on `to`."""
    with suppress(OSError):
        while part := source.recv(_PART):
            to.sendall(part)
    with suppress(OSError):
        to.shutdown(socket.SHUT_WR)
