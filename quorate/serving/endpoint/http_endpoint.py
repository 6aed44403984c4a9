"""An HTTP endpoint for predictions: POST /predict, GET /health and GET /metrics, all of which answer in JSON.

It has no TLS, and so listens on this machine only, unless it is told otherwise. It refuses requests of other web pages;
see `quorate.network.allowed_hosts`. `Access` adds an API key, and names the pages that are allowed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from http import HTTPStatus
from typing import Any, ClassVar, NamedTuple

from quorate.core.errors import QuorateError, RunError
from quorate.core.files import to_json
from quorate.network import background
from quorate.network.addresses import format_address, parse_address
from quorate.network.allowed_hosts import AllowedHosts, parse_names
from quorate.network.http_handler import Refused as Refused
from quorate.network.http_handler import RequestHandler
from quorate.network.http_server import LimitedServer, serve_in_background
from quorate.serving.endpoint import request_body
from quorate.serving.endpoint.access import OPEN, Access
from quorate.serving.endpoint.service import Overdue, Prediction, Service
from quorate.serving.tiers.batching import Busy

MAX_BODY = 1 << 24
"""The maximum size in bytes of a request body, and of the array in it."""
_CONNECTIONS = 512
_IDLE = 30.0  # seconds after which a silent connection is closed
_BUSY = (
    b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\nContent-Type: application/json\r\nContent-Length: %d\r\n"
    b"Connection: close\r\n\r\n%s"
)


class Endpoint(NamedTuple):
    """The objects that answer an endpoint's routes.

    Args:
        service: the service that answers /predict; None if the endpoint only reports the state of a tier.
        health: returns the answer to /health.
        metrics: returns the answer to /metrics.
    """

    service: Service | None
    health: Callable[[], Mapping[str, Any]]
    metrics: Callable[[], Mapping[str, Any]]


class _Server(LimitedServer):
    endpoint: Endpoint
    hosts: AllowedHosts
    access: Access


class Handler(RequestHandler):
    """Answers the requests of a connection."""

    routes: ClassVar[Mapping[str, str]] = {"/predict": "POST", "/health": "GET", "/metrics": "GET"}
    """The HTTP method that each path accepts."""
    busy: ClassVar[Mapping[str, Any]] = {"error": "there are too many connections"}
    """The reply to a connection beyond the limit."""
    server: _Server
    timeout, max_body, keep_alive, takes_chunks = _IDLE, MAX_BODY, True, True
    wbufsize, disable_nagle_algorithm = -1, True  # a response leaves in one piece, without delay
    error_statuses: ClassVar = {
        Busy: HTTPStatus.SERVICE_UNAVAILABLE,
        Overdue: HTTPStatus.GATEWAY_TIMEOUT,
        QuorateError: HTTPStatus.BAD_REQUEST,
    }

    def check_sender(self) -> None:
        """Refuse a foreign `Host` or `Origin`, and a wrong API key."""
        self.server.hosts.require_host(self.headers)
        if self.server.access.allowed_origin(self.headers) is None:
            try:
                self.server.hosts.require_origin(self.headers)
            except Refused as refused:
                origin = self.headers["Origin"][:100]
                hint = f"if that page may use the model, start the server with --allow-origin {origin}"
                raise Refused(refused.status, refused.problem, "; ".join(filter(None, [refused.hint, hint]))) from None
        # Browsers send no key with OPTIONS, and neither do the health checks of load balancers.
        if self.command != "OPTIONS" and self.path.partition("?")[0] != "/health":
            self.server.access.require_key(self.headers)

    def response_headers(self, status: HTTPStatus) -> Mapping[str, str]:
        """Return the headers of CORS and of authentication."""
        headers = getattr(self, "headers", None)  # a malformed request has none
        own = {} if headers is None else self.server.access.cors_headers(headers)
        return own | ({"WWW-Authenticate": "Bearer"} if status == HTTPStatus.UNAUTHORIZED else {})

    def find_method(self, path: str) -> str | None:
        """Return the HTTP method that a path accepts; None if there is no such path."""
        return self.routes.get(path)

    def takes_options(self) -> bool:
        """Return whether OPTIONS requests (CORS preflights) are answered."""
        return bool(self.server.access.origins)

    def methods(self, path: str) -> Sequence[str]:
        """Return all HTTP methods that are allowed for a path."""
        method = self.find_method(path)
        return [*([method] if method else super().methods(path)), *(["OPTIONS"] if self.takes_options() else [])]

    def route(self, method: str, path: str) -> None:
        """Check a request against `routes`, and pass it to `respond`."""
        body = self.read_body() if method == "POST" else b""
        if method == "OPTIONS":  # also of an unknown path, so that a page can read the error of its request
            allowed = ", ".join(self.methods(path))
            self.send(HTTPStatus.OK, "text/plain", b"", {"Allow": allowed, "Access-Control-Allow-Methods": allowed})
        elif self.find_method(path) is None:
            known = ", ".join(f"{how} {where}" for where, how in self.routes.items())
            raise Refused(HTTPStatus.NOT_FOUND, f"there is no {path[:100]}", known)
        else:
            self.respond(path, body)

    def respond(self, path: str, body: bytes) -> None:
        """Answer a request for a known path; /health also reports failed background tasks."""
        result, status = self._compute_response(path, body), HTTPStatus.OK
        if path == "/health":
            if problem := background.failures():
                result, status = {**result, "status": "failed", "problem": problem}, HTTPStatus.SERVICE_UNAVAILABLE
            if not self.server.access.has_key(self.headers):
                result = {"status": result.get("status", "ok")}
        self.answer(status, result)

    def _compute_response(self, path: str, body: bytes) -> Mapping[str, Any]:
        """Return the JSON content of the response to /health, /metrics or /predict."""
        endpoint = self.server.endpoint
        if path == "/health":
            return endpoint.health()
        if path == "/metrics":
            return endpoint.metrics()
        if endpoint.service is None:
            raise Refused(HTTPStatus.NOT_FOUND, "this tier takes requests from other tiers only", "GET /metrics")
        if (rows := request_body.find_rows(body)) is not None:
            answer, more = endpoint.service.predict_rows(rows)
            return prediction_to_json(answer) | more
        return prediction_to_json(
            endpoint.service.predict(request_body.read(body, MAX_BODY, endpoint.service.floating))
        )

    def refuse(self, refused: Refused) -> None:
        """Send a JSON error response for a refused request, and close the connection."""
        self.close_connection = True
        content = {"error": refused.problem} | ({} if refused.hint is None else {"hint": refused.hint})
        self.answer(refused.status, content)

    def answer(self, status: HTTPStatus, content: Mapping[str, Any]) -> None:
        """Send a JSON response with the given status."""
        headers = {"Retry-After": "1"} if status == HTTPStatus.SERVICE_UNAVAILABLE else {}
        self.send(status, "application/json", to_json(content).encode() + b"\n", headers)


def prediction_to_json(answer: Prediction) -> dict[str, Any]:
    """Convert a `Prediction` to JSON values; float32 values are preserved exactly."""
    return {
        "prediction": answer.prediction.tolist(),
        "output": answer.output.tolist(),
        "place": answer.place,
        "seconds": answer.seconds,
    }


@contextmanager
def listening(
    address: str,
    endpoint: Endpoint,
    handler: type[Handler] = Handler,
    allowed_hosts: Sequence[str] = (),
    access: Access = OPEN,
) -> Iterator[str]:
    """Serve HTTP requests in the background while the context lasts, and yield the URL.

    Args:
        address: HOST:PORT; port 0 takes a free one.
        handler: the request handler class.
        allowed_hosts: Further names under which the endpoint is reached, as NAME or NAME:PORT.
        access: The API key, and the web pages that may send requests.

    Raises:
        QuorateError: if the address is invalid, or the server can't listen at it.
    """
    host, port = parse_address(address, min_port=0)
    named, busy = parse_names(allowed_hosts), to_json(handler.busy).encode()
    try:
        server = _Server((host, port), handler, _CONNECTIONS, _BUSY % (len(busy), busy))
    except OSError as error:
        raise RunError(f"can't listen at {address}: {error.strerror}", "another --http, e.g. 127.0.0.1:8080") from error
    server.endpoint, server.hosts = endpoint, AllowedHosts.for_programs(host, server.server_name, named)
    server.access = access
    with serve_in_background(server):
        yield f"http://{format_address(host, server.server_port)}"
