"""An HTTP endpoint for predictions: POST /predict, GET /health and GET /metrics, all of which answer in JSON.

It has no authentication and no TLS, and so listens on this machine only, unless it is told otherwise. It refuses
requests of other web pages; see `quorate.network.allowed_hosts`.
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
from quorate.network.http_server import LimitedServer, in_background
from quorate.serving.endpoint import request_body
from quorate.serving.endpoint.service import Overdue, Prediction, Service
from quorate.serving.tiers.batching import Busy

MAX_BODY = 1 << 24
"""Bytes of a request, at most, and of the array in it."""
_CONNECTIONS = 512
_IDLE = 30.0  # seconds after which a silent connection is closed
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


class _Server(LimitedServer):
    endpoint: Endpoint
    hosts: AllowedHosts


class Handler(RequestHandler):
    """Answers the requests of a connection."""

    routes: ClassVar[Mapping[str, str]] = {"/predict": "POST", "/health": "GET", "/metrics": "GET"}
    """The method of each path."""
    server: _Server
    timeout, max_body, keep_alive = _IDLE, MAX_BODY, True
    wbufsize, disable_nagle_algorithm = -1, True  # a response leaves in one piece, without delay
    error_statuses: ClassVar = {
        Busy: HTTPStatus.SERVICE_UNAVAILABLE,
        Overdue: HTTPStatus.GATEWAY_TIMEOUT,
        QuorateError: HTTPStatus.BAD_REQUEST,
    }

    def check_sender(self) -> None:
        """Refuse a foreign `Host` or `Origin`."""
        self.server.hosts.require_host(self.headers)
        self.server.hosts.require_origin(self.headers)

    def methods(self, path: str) -> Sequence[str]:
        """Return the method of a path in `routes`."""
        return (self.routes[path],) if path in self.routes else super().methods(path)

    def route(self, method: str, path: str) -> None:
        """Check a request against `routes`, and pass it to `respond`."""
        body = self.read_body() if method == "POST" else b""
        if path not in self.routes:
            known = ", ".join(f"{how} {where}" for where, how in self.routes.items())
            raise Refused(HTTPStatus.NOT_FOUND, f"there is no {path[:100]}", known)
        self.respond(path, body)

    def respond(self, path: str, body: bytes) -> None:
        """Answer a request for one of the paths."""
        result = self._result(path, body)
        if path == "/health" and (problem := background.failures()):
            self.answer(HTTPStatus.SERVICE_UNAVAILABLE, {**result, "status": "failed", "problem": problem})
        else:
            self.answer(HTTPStatus.OK, result)

    def _result(self, path: str, body: bytes) -> Mapping[str, Any]:
        endpoint = self.server.endpoint
        if path == "/health":
            return endpoint.health()
        if path == "/metrics":
            return endpoint.metrics()
        if endpoint.service is None:
            raise Refused(HTTPStatus.NOT_FOUND, "this tier takes requests from other tiers only", "GET /metrics")
        if (rows := request_body.find_rows(body)) is not None:
            answer, labels, notes = endpoint.service.predict_rows(rows)
            return (
                described(answer) | ({} if labels is None else {"label": labels}) | ({"notes": notes} if notes else {})
            )
        return described(endpoint.service.predict(request_body.read(body, MAX_BODY, endpoint.service.floating)))

    def refuse(self, refused: Refused) -> None:
        """Say why a request is refused, and close the connection."""
        self.close_connection = True
        content = {"error": refused.problem} | ({} if refused.hint is None else {"hint": refused.hint})
        self.answer(refused.status, content)

    def answer(self, status: HTTPStatus, content: Mapping[str, Any]) -> None:
        """Send a reply."""
        headers = {"Retry-After": "1"} if status == HTTPStatus.SERVICE_UNAVAILABLE else {}
        self.send(status, "application/json", to_json(content).encode() + b"\n", headers)


def described(answer: Prediction) -> dict[str, Any]:
    """Return an answer as JSON holds it; numbers of float32 keep their bits."""
    return {
        "prediction": answer.prediction.tolist(),
        "output": answer.output.tolist(),
        "place": answer.place,
        "seconds": answer.seconds,
    }


@contextmanager
def listening(
    address: str, endpoint: Endpoint, handler: type[Handler] = Handler, allowed_hosts: Sequence[str] = ()
) -> Iterator[str]:
    """Answer requests while the context lasts, and yield the URL.

    Args:
        address: HOST:PORT; port 0 takes a free one.
        handler: of requests.
        allowed_hosts: Further names under which the endpoint is reached, as NAME or NAME:PORT.

    Raises:
        QuorateError: if that is not possible.
    """
    host, port = parse_address(address, min_port=0)
    named = parse_names(allowed_hosts)
    try:
        server = _Server((host, port), handler, _CONNECTIONS, _BUSY)
    except OSError as error:
        raise RunError(f"can't listen at {address}: {error.strerror}", "another --http, e.g. 127.0.0.1:8080") from error
    server.endpoint, server.hosts = endpoint, AllowedHosts.for_programs(host, server.server_name, named)
    with in_background(server):
        yield f"http://{format_address(host, server.server_port)}"
