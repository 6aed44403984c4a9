"""An HTTP endpoint for predictions: POST /predict, GET /health and GET /metrics, all of which answer in JSON.

It has no authentication and no TLS, and so listens on this machine only, unless it is told otherwise.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Any, ClassVar, NamedTuple

from quorate.core.errors import QuorateError, RunError
from quorate.core.files import to_json
from quorate.network.addresses import parse_address
from quorate.network.http_server import LimitedServer
from quorate.serving.endpoint import request_body
from quorate.serving.endpoint.service import Overdue, Prediction, Service
from quorate.serving.tiers.batching import Busy

MAX_BODY = 1 << 24
"""Bytes of a request, at most, and of the array in it."""
_CONNECTIONS = 512
_IDLE = 30.0  # seconds after which a silent connection is closed
_PIECE = 1 << 16  # bytes
_BUSY = b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"


class Endpoint(NamedTuple):
    """What the endpoint answers.

    Args:
        service: None: it only reports the state of a tier.
        health: returns the answer to /health.
        metrics: returns the answer to /metrics.
    """

    service: Service | None
    health: Callable[[], Mapping[str, Any]]
    metrics: Callable[[], Mapping[str, Any]]


class Refused(Exception):
    """A request that is refused by its header."""

    def __init__(self, status: HTTPStatus, problem: str, hint: str | None = None) -> None:
        super().__init__(problem)
        self.status, self.problem, self.hint = status, problem, hint


class _Server(LimitedServer):
    def __init__(self, address: tuple[str, int], endpoint: Endpoint, handler: type[BaseHTTPRequestHandler]) -> None:
        self.endpoint = endpoint
        super().__init__(address, handler, _CONNECTIONS, _BUSY)


class Handler(BaseHTTPRequestHandler):
    """Answers the requests of a connection."""

    routes: ClassVar[Mapping[str, str]] = {"/predict": "POST", "/health": "GET", "/metrics": "GET"}
    """The method of each path."""
    server: _Server
    protocol_version = "HTTP/1.1"
    server_version, sys_version = "quorate", ""
    timeout = _IDLE
    wbufsize = -1
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        self._handle("GET")

    def do_POST(self) -> None:
        self._handle("POST")

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing: /metrics counts."""

    def handle_expect_100(self) -> bool:
        """Refuse a body by its length before it is sent."""
        try:
            self._length()
        except Refused as refused:
            self.refuse(refused)
            return False
        expected = super().handle_expect_100()
        self.wfile.flush()  # the client waits for it, some a second long, before it sends the body
        return expected

    def _handle(self, method: str) -> None:
        try:
            path = self.path.partition("?")[0]
            body = self._body() if method == "POST" else b""
            if path not in self.routes:
                known = ", ".join(f"{how} {where}" for where, how in self.routes.items())
                raise Refused(HTTPStatus.NOT_FOUND, f"there is no {path[:100]}", known)
            if self.routes[path] != method:
                hint = f"{self.routes[path]} {path}"
                raise Refused(HTTPStatus.METHOD_NOT_ALLOWED, f"{path} does not take {method}", hint)
            self.respond(path, body)
        except Refused as refused:
            self.refuse(refused)
        except Busy as error:
            self.refuse(Refused(HTTPStatus.SERVICE_UNAVAILABLE, error.problem, error.hint))
        except Overdue as error:
            self.refuse(Refused(HTTPStatus.GATEWAY_TIMEOUT, error.problem, error.hint))
        except QuorateError as error:
            self.refuse(Refused(HTTPStatus.BAD_REQUEST, error.problem, error.hint))

    def respond(self, path: str, body: bytes) -> None:
        """Answer a request for one of the paths."""
        self.answer(HTTPStatus.OK, self._result(path, body))

    def _result(self, path: str, body: bytes) -> Mapping[str, Any]:
        endpoint = self.server.endpoint
        if path == "/health":
            return endpoint.health()
        if path == "/metrics":
            return endpoint.metrics()
        if endpoint.service is None:
            raise Refused(HTTPStatus.NOT_FOUND, "this tier takes requests from other tiers only", "GET /metrics")
        return described(endpoint.service.predict(request_body.read(body, MAX_BODY, endpoint.service.floating)))

    def _length(self) -> int:
        """Return the length of the body, which is checked before any of it is read."""
        given = self.headers.get("Content-Length", "")
        if "Transfer-Encoding" in self.headers or not (given.isascii() and given.isdigit()):
            raise Refused(HTTPStatus.LENGTH_REQUIRED, "the request does not state its length", "Content-Length: N")
        if len(given) > 18 or int(given) > MAX_BODY:
            problem = f"the request has {given[:30]} bytes, more than {MAX_BODY}"
            raise Refused(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, problem, "send fewer samples at once")
        return int(given)

    def _body(self) -> bytes:
        try:
            length = self._length()
        except Refused:
            self._discard()
            raise
        body = self.rfile.read(length)
        if len(body) < length:
            raise ConnectionError("the connection was closed")
        return body

    def _discard(self) -> None:
        """Read some of a refused body, as clients read an answer only after they have sent theirs."""
        given, left = self.headers.get("Content-Length", "0"), 8 * MAX_BODY
        left = min(left, int(given)) if given.isascii() and given.isdigit() and len(given) < 18 else 0
        while left > 0 and (piece := self.rfile.read(min(left, _PIECE))):
            left -= len(piece)
        if "Transfer-Encoding" in self.headers:  # pieces with their lengths, of which the last is 0
            left = MAX_BODY
            while left > 0 and (line := self.rfile.readline(_PIECE)) and line.strip() != b"0":
                left -= len(line)

    def refuse(self, refused: Refused) -> None:
        """Say why a request is refused, and close the connection."""
        self.close_connection = True
        content = {"error": refused.problem} | ({} if refused.hint is None else {"hint": refused.hint})
        self.answer(refused.status, content)

    def answer(self, status: HTTPStatus, content: Mapping[str, Any]) -> None:
        """Send a reply."""
        text = to_json(content).encode() + b"\n"
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(text)))
        if status == HTTPStatus.SERVICE_UNAVAILABLE:
            self.send_header("Retry-After", "1")
        if self.close_connection:
            self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(text)


def described(answer: Prediction) -> dict[str, Any]:
    """Return an answer as JSON holds it; numbers of float32 keep their bits."""
    return {
        "prediction": answer.prediction.tolist(),
        "output": answer.output.tolist(),
        "place": answer.place,
        "seconds": answer.seconds,
    }


@contextmanager
def listening(address: str, endpoint: Endpoint, handler: type[Handler] = Handler) -> Iterator[str]:
    """Answer requests while the context lasts, and yield the URL.

    Args:
        address: HOST:PORT; port 0 takes a free one.
        handler: of requests.

    Raises:
        QuorateError: if that is not possible.
    """
    host, port = parse_address(address, min_port=0)
    try:
        server = _Server((host, port), endpoint, handler)
    except OSError as error:
        raise RunError(f"can't listen at {address}: {error.strerror}", "another --http, e.g. 127.0.0.1:8080") from error
    thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.1}, daemon=True)
    thread.start()
    try:
        shown = f"[{host}]" if ":" in host else host
        yield f"http://{shown}:{server.server_port}"
    finally:
        server.shutdown()
        server.server_close()
        thread.join()
