"""Limits on HTTP connections that uvicorn lacks: how many one network may open, and how slow they may be.

They act on the sockets below uvicorn, so that they also cover the TLS handshake and the head of a request.
"""

from __future__ import annotations

import math
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

from starlette.datastructures import Headers, MutableHeaders
from starlette.types import ASGIApp, Message, Receive, Scope, Send

_SLOWEST = 8_000  # bytes in a second: a slower download is ended


class Limits(NamedTuple):
    """The limits of a server.

    Args:
        connections: Maximum number of simultaneous connections.
        seconds: Time for the TLS handshake and the head of a request, and for each further part of its body.
        discarded: Maximum bytes of an unwanted body that are read before the connection is closed.
        refusal: The bytes that a connection over the limit receives before it is closed.
        per_network: Maximum number of simultaneous connections from one network.
        network_of: Maps an IP address to the network that it is counted in.
        whole_request: Whether the whole body must arrive within the first `seconds`, too.
    """

    connections: int
    seconds: float
    discarded: int = 0
    refusal: bytes = b""
    per_network: float = math.inf
    network_of: Callable[[str], str] = str
    whole_request: bool = False


@dataclass
class _Connection:
    """An accepted socket, with the client's and the server's address, and the number of requests being answered."""

    socket: socket.socket
    addresses: tuple[Any, Any]
    network: str
    deadline: float
    requests: int = 0


class Listener(socket.socket):
    """A listening socket that closes connections over the limits, before the event loop sees them.

    Raises:
        OSError: if it can't listen at the host and port; port 0 takes a free one.
    """

    def __init__(self, host: str, port: int, limits: Limits) -> None:
        # asyncio turns off Nagle's algorithm only if the socket names its protocol.
        super().__init__(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP)
        self.limits = limits
        self.has_closed = threading.Event()
        self._connections = list[_Connection]()
        try:
            self.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            self.bind((host, port))
            self.listen()
        except OSError:
            self.close()
            raise
        self.ip: str = self.getsockname()[0]
        self.port: int = self.getsockname()[1]

    def close(self) -> None:
        """Stop listening, and set `has_closed`."""
        super().close()
        self.has_closed.set()

    def accept(self) -> tuple[socket.socket, Any]:
        """Accept a connection; raise `ConnectionAbortedError`, which event loops ignore, if it is over a limit."""
        accepted, client = super().accept()
        limits = self.limits
        # A request whose client has left still occupies a thread, so it still counts.
        self._connections = [each for each in self._connections if each.requests or each.socket.fileno() >= 0]
        network = limits.network_of(client[0])
        of_network = sum(each.network == network for each in self._connections)
        if len(self._connections) >= limits.connections or of_network >= limits.per_network:
            with accepted, suppress(OSError):
                accepted.sendall(limits.refusal)
                accepted.shutdown(socket.SHUT_WR)
            raise ConnectionAbortedError
        addresses = client[:2], accepted.getsockname()[:2]
        self._connections.append(_Connection(accepted, addresses, network, time.monotonic() + limits.seconds))
        return accepted, client

    def end_overdue_connections(self) -> None:
        """End the connections whose deadline has passed; uvicorn then finds that their clients have left."""
        now = time.monotonic()
        for connection in self._connections:
            if connection.deadline < now:
                with suppress(OSError):
                    connection.socket.shutdown(socket.SHUT_RDWR)

    async def run_request(self, app: ASGIApp, scope: Scope, receive: Receive, send: Send) -> None:
        """Pass a request to an ASGI application, and move its connection's deadline as the request proceeds."""
        addresses = scope["client"], scope["server"]
        connection = next((each for each in reversed(self._connections) if each.addresses == addresses), None)
        if connection is None:  # the client has left already
            return
        timed = _TimedRequest(connection, self.limits, Headers(scope=scope), receive, send)
        connection.requests += 1
        try:
            await app(scope, timed.receive, timed.send)
        finally:
            connection.requests -= 1
            if not connection.requests and connection.deadline == math.inf:  # a stream has broken off
                connection.deadline = time.monotonic() + self.limits.seconds


class _TimedRequest:
    """Wraps `receive` and `send` of ASGI, so that a connection has a deadline whenever it waits for its client."""

    def __init__(self, connection: _Connection, limits: Limits, headers: Headers, receive: Receive, send: Send) -> None:
        self._connection, self._limits, self._receive, self._send = connection, limits, receive, send
        self._has_unread_body = headers.get("Content-Length", "0") != "0" or "Transfer-Encoding" in headers
        self._has_answered = self._is_stream = False
        self._await_next_part()

    async def receive(self) -> Message:
        """Return the next part of the body, or the message that the client has left."""
        message = await self._receive()
        self._has_unread_body = message.get("more_body", False)
        if not self._has_answered:
            self._await_next_part()
        return message

    async def send(self, message: Message) -> None:
        """Send a part of the response. A response of known length has one deadline, a stream one for each part."""
        is_last = message["type"] == "http.response.body" and not message.get("more_body", False)
        if message["type"] == "http.response.start":
            headers = MutableHeaders(scope=message)
            self._has_answered = True
            self._is_stream = "Content-Length" not in headers
            self._allow(self._limits.seconds + int(headers.get("Content-Length", 0)) / _SLOWEST)
            if self._has_unread_body:
                headers["Connection"] = "close"
        elif self._is_stream:
            self._allow(self._limits.seconds)
        if is_last and self._has_unread_body:
            await self._send({**message, "more_body": True})
            await self._discard_body()
            message = {"type": "http.response.body"}
        await self._send(message)
        if self._is_stream and not is_last:
            self._allow(math.inf)

    async def _discard_body(self) -> None:
        """Read some of an unwanted body before closing, since most clients read the response only after sending."""
        left = self._limits.discarded
        while self._has_unread_body and left > 0:
            message = await self.receive()
            left -= len(message.get("body", b""))

    def _await_next_part(self) -> None:
        """Set the deadline for the next part of the body. After the last one, the server may compute for any time."""
        if not self._has_unread_body:
            self._allow(math.inf)
        elif not self._limits.whole_request:
            self._allow(self._limits.seconds)

    def _allow(self, seconds: float) -> None:
        self._connection.deadline = time.monotonic() + seconds
