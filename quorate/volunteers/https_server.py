"""The port at which strangers enrol, download data and look at the progress: HTTPS, with limits for each address."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from http import HTTPStatus
from pathlib import Path

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from quorate.core.errors import QuorateError, RunError
from quorate.network.http_app import create_app
from quorate.network.http_limits import Limits, Listener
from quorate.network.http_refusal import Refused
from quorate.network.http_server import serve_in_background
from quorate.volunteers.enrolment import TooMany
from quorate.volunteers.limits import rate_limit_key
from quorate.volunteers.messages import MAX_REQUEST, Refusal

_CONNECTIONS = 256
_PER_ADDRESS = 32  # connections at a time
_REQUEST_SECONDS = 20.0  # for the TLS handshake and a whole request
_STATUSES = {TooMany: HTTPStatus.TOO_MANY_REQUESTS, QuorateError: HTTPStatus.BAD_REQUEST}
_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
    "Connection": "close",
}


def _refuse(request: Request, refused: Refused) -> Response:
    """Return a refusal's problem and hint as JSON."""
    refusal = Refusal(error=refused.problem[:2000], hint=refused.hint and refused.hint[:2000])
    return Response(refusal.model_dump_json(), refused.status, refused.headers, "application/json")


@contextmanager
def listening(host: str, port: int, certificate: Path, key: Path, routes: Sequence[Route]) -> Iterator[int]:
    """Serve HTTPS requests in the background while the context lasts, and yield the port; port 0 picks a free one.

    Args:
        host: "::" for all networks, also those of IPv4.
        certificate: the server's certificate, as PEM.
        key: the server's private key, as PEM.
        routes: the routes behind the port; they raise `QuorateError` to refuse a request.

    Raises:
        RunError: if the server can't listen at the port.
    """
    limits = Limits(
        _CONNECTIONS,
        _REQUEST_SECONDS,
        discarded=8 * MAX_REQUEST,
        per_network=_PER_ADDRESS,
        network_of=rate_limit_key,
        whole_request=True,
    )
    try:
        try:
            listener = Listener(host, port, limits)
        except OSError:
            if host != "::":
                raise
            listener = Listener("0.0.0.0", port, limits)  # a machine without IPv6
    except OSError as error:
        raise RunError(f"can't listen for volunteers at port {port}: {error.strerror}", "another --port") from error
    app = create_app(routes, _refuse, _STATUSES, is_public=True)
    with serve_in_background(app, listener, _HEADERS, certificate, key):
        yield listener.port
