"""An HTTP endpoint for predictions: POST /predict, GET /health and GET /metrics, all of which answer in JSON.

It has no TLS, and so listens on this machine only, unless it is told otherwise. It refuses requests of other web pages;
see `quorate.network.allowed_hosts`. `Access` adds an API key, and names the pages that are allowed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from http import HTTPStatus
from typing import Any, NamedTuple

from starlette.concurrency import run_in_threadpool
from starlette.middleware.cors import CORSMiddleware
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from quorate.core.errors import QuorateError, RunError
from quorate.core.files import to_json
from quorate.network import background
from quorate.network.addresses import format_address, parse_address
from quorate.network.allowed_hosts import AllowedHosts, parse_names
from quorate.network.http_app import Refuse, check_requests, create_app, read_body
from quorate.network.http_limits import Limits, Listener
from quorate.network.http_refusal import Refused
from quorate.network.http_server import serve_in_background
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
_STATUSES = {
    Busy: HTTPStatus.SERVICE_UNAVAILABLE,
    Overdue: HTTPStatus.GATEWAY_TIMEOUT,
    QuorateError: HTTPStatus.BAD_REQUEST,
}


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


class Api(NamedTuple):
    """The routes of a kind of model, and the format of their errors.

    Args:
        routes: All routes but /health and /metrics.
        busy: The reply to a connection beyond the limit.
    """

    routes: Sequence[Route]
    refuse: Refuse
    busy: Mapping[str, Any]


def json_response(
    content: Mapping[str, Any], status: HTTPStatus = HTTPStatus.OK, headers: Mapping[str, str] = {}
) -> Response:
    """Return a JSON response, with null for NaN and infinity."""
    retry = {"Retry-After": "1"} if status == HTTPStatus.SERVICE_UNAVAILABLE else {}
    return Response(to_json(content) + "\n", status, {**retry, **headers}, "application/json")


def prediction_api(service: Service | None) -> Api:
    """Return the API of POST /predict; without a service, that route is refused and not listed."""

    async def predict(request: Request) -> Response:
        body = await read_body(request, MAX_BODY, "send fewer samples at once")
        if service is None:
            raise Refused(HTTPStatus.NOT_FOUND, "this tier takes requests from other tiers only", "GET /metrics")
        return await run_in_threadpool(_predict, service, body)

    route = Route("/predict", predict, methods=["POST"], include_in_schema=service is not None)
    return Api([route], _refuse, {"error": "there are too many connections"})


def _predict(service: Service, body: bytes) -> Response:
    """Return the response to the inputs or rows in a request's body."""
    if (rows := request_body.find_rows(body)) is not None:
        answer, more = service.predict_rows(rows)
        return json_response(prediction_to_json(answer) | more)
    return json_response(prediction_to_json(service.predict(request_body.read(body, MAX_BODY, service.floating))))


def _refuse(request: Request, refused: Refused) -> Response:
    """Return a refusal's problem and hint as JSON."""
    content = {"error": refused.problem} | ({} if refused.hint is None else {"hint": refused.hint})
    return json_response(content, refused.status, refused.headers)


def _health(endpoint: Endpoint, access: Access, request: Request) -> Response:
    """Answer /health, which also reports failed background tasks; without the API key, it tells only the status."""
    result, status = endpoint.health(), HTTPStatus.OK
    if problem := background.failures():
        result, status = {**result, "status": "failed", "problem": problem}, HTTPStatus.SERVICE_UNAVAILABLE
    if not access.has_key(request.headers):
        result = {"status": result.get("status", "ok")}
    return json_response(result, status)


def _check_sender(hosts: AllowedHosts, access: Access, request: Request) -> None:
    """Refuse a foreign `Host` or `Origin`."""
    hosts.require_host(request.headers)
    if not access.allows_origin(request.headers):
        try:
            hosts.require_origin(request.headers)
        except Refused as refused:
            origin = request.headers["Origin"][:100]
            hint = f"if that page may use the model, start the server with --allow-origin {origin}"
            raise Refused(refused.status, refused.problem, "; ".join(filter(None, [refused.hint, hint]))) from None


def _check_key(access: Access, request: Request) -> None:
    """Refuse a wrong API key. Probes with OPTIONS send none, and neither do the health checks of load balancers."""
    if request.method != "OPTIONS" and request.scope["path"] != "/health":
        access.require_key(request.headers)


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
    api: Api | None = None,
    allowed_hosts: Sequence[str] = (),
    access: Access = OPEN,
) -> Iterator[str]:
    """Serve HTTP requests in the background while the context lasts, and yield the URL.

    Args:
        address: HOST:PORT; port 0 takes a free one.
        api: The model's routes; None: POST /predict.
        allowed_hosts: Further names under which the endpoint is reached, as NAME or NAME:PORT.
        access: The API key, and the web pages that may send requests.

    Raises:
        QuorateError: if the address is invalid, or the server can't listen at it.
    """
    host, port = parse_address(address, min_port=0)
    named = parse_names(allowed_hosts)
    api = api or prediction_api(endpoint.service)
    busy = to_json(api.busy).encode()
    try:
        listener = Listener(host, port, Limits(_CONNECTIONS, _IDLE, 8 * MAX_BODY, _BUSY % (len(busy), busy)))
    except OSError as error:
        raise RunError(f"can't listen at {address}: {error.strerror}", "another --http, e.g. 127.0.0.1:8080") from error
    hosts = AllowedHosts.for_programs(host, listener.ip, named)
    routes = [
        *api.routes,
        Route("/health", partial(_health, endpoint, access)),
        Route("/metrics", lambda request: json_response(endpoint.metrics())),
    ]
    # CORS is outside the check of the key, so that an allowed page can read all errors of its requests.
    app = check_requests(create_app(routes, api.refuse, _STATUSES), partial(_check_key, access), api.refuse)
    app = CORSMiddleware(
        app, access.origins, allow_methods=["GET", "HEAD", "POST"], allow_headers=["*"], expose_headers=["Retry-After"]
    )
    app = check_requests(app, partial(_check_sender, hosts, access), api.refuse)
    with serve_in_background(app, listener):
        yield f"http://{format_address(host, listener.port)}"
