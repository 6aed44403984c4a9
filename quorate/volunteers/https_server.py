"""The port at which strangers enrol, download data and look at the progress: HTTPS, with limits for each address."""

from __future__ import annotations

import re
import socket
import ssl
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any, NamedTuple

from quorate.core.errors import QuorateError, RunError
from quorate.network.http_server import LimitedServer
from quorate.volunteers.enrolment import TooMany
from quorate.volunteers.limits import network_of
from quorate.volunteers.messages import MAX_REQUEST, Refusal

_CONNECTIONS = 256
_PER_ADDRESS = 32  # connections at a time
_REQUEST_SECONDS = 20.0  # for the TLS handshake and a whole request
_SLOWEST = 8_000  # bytes in a second: a slower download is ended, and can be resumed
_BLOCK = 1 << 16  # bytes
_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
}


class Answer(NamedTuple):
    """What a route returns.

    Args:
        kind: the media type.
        content: bytes, or a file, of which clients may request the rest only.
    """

    kind: str
    content: bytes | Path


class Routes(NamedTuple):
    """The functions behind the port; they raise `QuorateError` to refuse a request.

    Args:
        get: returns the answer to a path; None if there is nothing.
        post: returns the answer to a path, the sender's address and the body.
    """

    get: Callable[[str], Answer | None]
    post: Callable[[str, str, bytes], Answer | None]


class _Server(LimitedServer):
    def __init__(self, address: tuple[str, int], tls: ssl.SSLContext, routes: Routes) -> None:
        self.routes, self._tls = routes, tls
        self._lock = threading.Lock()
        self._of_address: Counter[str] = Counter()
        self._deadlines: dict[socket.socket, float] = {}
        super().__init__(address, _Handler, _CONNECTIONS)

    def finish_request(self, request: Any, client_address: Any) -> None:
        """Serve one connection, in a thread of its own; the handshake is a part of it, so that nobody delays others."""
        network = network_of(client_address[0])
        with self._lock:
            if self._of_address[network] >= _PER_ADDRESS:
                return
            self._of_address[network] += 1
        try:
            request.settimeout(_REQUEST_SECONDS)
            with self._tls.wrap_socket(request, server_side=True, do_handshake_on_connect=False) as secured:
                self.allow(secured, _REQUEST_SECONDS)
                try:
                    secured.do_handshake()
                    super().finish_request(secured, client_address)
                finally:
                    with self._lock:
                        del self._deadlines[secured]
        finally:
            with self._lock:
                self._of_address[network] -= 1
                self._of_address += Counter()  # without zeros

    def allow(self, connection: socket.socket, seconds: float) -> None:
        """Give a connection so much time from now on."""
        with self._lock:
            self._deadlines[connection] = time.monotonic() + seconds

    def service_actions(self) -> None:
        """End connections whose time is over; `serve_forever` calls this all the time."""
        now = time.monotonic()
        with self._lock:
            for connection in [each for each, deadline in self._deadlines.items() if deadline < now]:
                with suppress(OSError):
                    socket.socket.shutdown(connection, socket.SHUT_RDWR)  # its thread then fails to read or write


class _Handler(BaseHTTPRequestHandler):
    server: _Server
    protocol_version = "HTTP/1.1"
    server_version, sys_version = "quorate", ""
    timeout = _REQUEST_SECONDS

    def do_GET(self) -> None:
        self._handle(lambda path: self.server.routes.get(path))

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_POST(self) -> None:
        self._handle(lambda path: self.server.routes.post(path, network_of(self.client_address[0]), self._body()))

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing: strangers decide what would be in the log."""

    def _handle(self, route: Callable[[str], Answer | None]) -> None:
        self.close_connection = True
        try:
            answer = route(self.path.partition("?")[0])
            if answer is None:
                self._refuse(HTTPStatus.NOT_FOUND, RunError("there is nothing at this path", "GET / or /status.json"))
            else:
                self._answer(answer)
        except TooMany as error:
            self._refuse(HTTPStatus.TOO_MANY_REQUESTS, error)
        except QuorateError as error:
            self._refuse(HTTPStatus.BAD_REQUEST, error)

    def _body(self) -> bytes:
        given = self.headers.get("Content-Length", "")
        if not re.fullmatch(r"[0-9]{1,9}", given, re.ASCII) or int(given) > MAX_REQUEST:
            raise RunError(f"a request states its length, at most {MAX_REQUEST} bytes", "Content-Length: N")
        body = self.rfile.read(int(given))
        if len(body) < int(given):
            raise ConnectionError("the connection was closed")
        return body

    def _refuse(self, status: HTTPStatus, error: QuorateError) -> None:
        refusal = Refusal(error=error.problem[:2000], hint=None if error.hint is None else error.hint[:2000])
        self._answer(Answer("application/json", refusal.model_dump_json().encode()), status)

    def _answer(self, answer: Answer, status: HTTPStatus = HTTPStatus.OK) -> None:
        if isinstance(answer.content, Path):
            self._send_file(answer.kind, answer.content)
            return
        self._begin(status, answer.kind, len(answer.content), {})
        if self.command != "HEAD":
            self.wfile.write(answer.content)

    def _begin(self, status: HTTPStatus, kind: str, length: int, more: Mapping[str, str]) -> None:
        self.server.allow(self.connection, _REQUEST_SECONDS + length / _SLOWEST)
        self.send_response(status)
        about = {"Content-Type": kind, "Content-Length": str(length), "Connection": "close"}
        for name, value in {**about, **_HEADERS, **more}.items():
            self.send_header(name, value)
        self.end_headers()

    def _send_file(self, kind: str, path: Path) -> None:
        """Send a file, or the rest of it from the byte that the client names."""
        asked = re.fullmatch(r"bytes=([0-9]{1,18})-", self.headers.get("Range", ""), re.ASCII)
        with path.open("rb") as file:
            size = path.stat().st_size
            start = min(int(asked[1]), size) if asked else 0
            file.seek(start)
            more = {"Content-Range": f"bytes {start}-{size - 1}/{size}"} if asked else {}
            self._begin(HTTPStatus.PARTIAL_CONTENT if asked else HTTPStatus.OK, kind, size - start, more)
            while self.command != "HEAD" and (block := file.read(_BLOCK)):
                self.wfile.write(block)


@contextmanager
def listening(host: str, port: int, certificate: Path, key: Path, routes: Routes) -> Iterator[int]:
    """Answer requests while the context lasts, and yield the port; port 0 takes a free one.

    Args:
        host: "::" for all networks, also those of IPv4.
        certificate: of the server, PEM.
        key: its private key, PEM.

    Raises:
        RunError: if that is not possible.
    """
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.minimum_version = ssl.TLSVersion.TLSv1_2
    tls.load_cert_chain(certificate, key)
    try:
        try:
            server = _Server((host, port), tls, routes)
        except OSError:
            if host != "::":
                raise
            server = _Server(("0.0.0.0", port), tls, routes)  # a machine without IPv6
    except OSError as error:
        raise RunError(f"can't listen for volunteers at port {port}: {error.strerror}", "another --port") from error
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.1}, daemon=True)
    thread.start()
    try:
        yield server.server_port
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
