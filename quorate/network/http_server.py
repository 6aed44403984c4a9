"""HTTP servers with a thread for each connection, and limits on connections. See `http_handler` for requests.

They build on the standard library. cheroot 11.1 fails our tests of slow senders, connections per address and unfinished
TLS handshakes. aiohttp 3.14 can't limit connections per address.
"""

from __future__ import annotations

import socket
import ssl
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple

from quorate.network.background import start_thread


class LimitedServer(ThreadingHTTPServer):
    """Serves a limited number of connections at a time.

    Args:
        address: host and port; port 0 takes a free one.
        most: maximum number of simultaneous connections.
        refusal: the bytes sent to connections over the limit before they are closed.
    """

    daemon_threads = True
    request_queue_size = 128

    def __init__(
        self, address: tuple[str, int], handler: type[BaseHTTPRequestHandler], most: int, refusal: bytes = b""
    ) -> None:
        """Listen on an address for at most `most` concurrent connections; further ones receive `refusal`."""
        self._free, self._refusal = threading.BoundedSemaphore(most), refusal
        self.address_family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
        super().__init__(address, handler)

    def server_bind(self) -> None:  # the original asks the name service for this machine's name
        """Bind the socket without the base class's DNS lookup of the host name."""
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.socket.bind(self.server_address)
        self.server_address = self.socket.getsockname()
        self.server_name, self.server_port = str(self.server_address[0]), int(self.server_address[1])

    def process_request(self, request: Any, client_address: Any) -> None:
        """Serve a connection in a new thread, or send the refusal and close it if the limit is reached."""
        if not self._free.acquire(blocking=False):
            with suppress(OSError):
                request.sendall(self._refusal)
            self.shutdown_request(request)
            return
        super().process_request(request, client_address)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        """Serve a connection, then release its slot in the connection limit."""
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._free.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore a connection that the other side has broken."""


class Limits(NamedTuple):
    """The limits of a `PublicServer`.

    Args:
        connections: Maximum number of simultaneous connections.
        per_network: Maximum number of simultaneous connections from one network.
        network_of: Maps an IP address to the network that it is counted in.
        seconds: Time for the TLS handshake and a whole request.
        slowest: Rate in bytes per second below which a download is ended.
    """

    connections: int
    per_network: int
    network_of: Callable[[str], str]
    seconds: float
    slowest: float


class PublicServer(LimitedServer):
    """An HTTPS server for untrusted clients, with a deadline for each connection and a connection limit per network."""

    def __init__(
        self, address: tuple[str, int], handler: type[BaseHTTPRequestHandler], tls: ssl.SSLContext, limits: Limits
    ) -> None:
        """Listen on an address for HTTPS connections of untrusted clients, within the given limits."""
        self._tls, self._limits, self._lock = tls, limits, threading.Lock()
        self._of_network: Counter[str] = Counter()
        self._deadlines: dict[socket.socket, float] = {}
        super().__init__(address, handler, limits.connections)

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Serve one connection in its own thread, including the TLS handshake, so that a slow client delays nobody."""
        network = self._limits.network_of(client_address[0])
        with self._lock:
            if self._of_network[network] >= self._limits.per_network:
                return
            self._of_network[network] += 1
        try:
            request.settimeout(self._limits.seconds)
            with self._tls.wrap_socket(request, server_side=True, do_handshake_on_connect=False) as secured:
                self.set_deadline(secured, 0)
                try:
                    secured.do_handshake()
                    super().finish_request(secured, client_address)
                finally:
                    with self._lock:
                        del self._deadlines[secured]
        finally:
            with self._lock:
                self._of_network -= Counter([network])  # this also removes a count of zero

    def set_deadline(self, connection: socket.socket, length: int) -> None:
        """Reset a connection's deadline, allowing time for one request and for downloading `length` bytes."""
        with self._lock:
            self._deadlines[connection] = time.monotonic() + self._limits.seconds + length / self._limits.slowest

    def service_actions(self) -> None:
        """End connections whose deadline has passed; `serve_forever` calls this all the time."""
        now = time.monotonic()
        with self._lock:
            for connection in [each for each, deadline in self._deadlines.items() if deadline < now]:
                with suppress(OSError):
                    socket.socket.shutdown(connection, socket.SHUT_RDWR)  # its thread then fails to read or write


@contextmanager
def serve_in_background(server: ThreadingHTTPServer) -> Iterator[None]:
    """Run an HTTP server in a background thread for the duration of the context, then shut it down."""
    thread = start_thread(lambda: server.serve_forever(poll_interval=0.1), f"HTTP server at port {server.server_port}")
    try:
        yield
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
