"""The port at which strangers enrol, download data and look at the progress: HTTPS, with limits for each address."""

from __future__ import annotations

import ssl
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http import HTTPStatus
from pathlib import Path
from typing import ClassVar, NamedTuple

from quorate.core.errors import QuorateError, RunError
from quorate.network.http_handler import Refused, RequestHandler
from quorate.network.http_server import Limits, PublicServer, serve_in_background
from quorate.volunteers.enrolment import TooMany
from quorate.volunteers.limits import rate_limit_key
from quorate.volunteers.messages import MAX_REQUEST, Refusal

_CONNECTIONS = 256
_PER_ADDRESS = 32  # connections at a time
_REQUEST_SECONDS = 20.0  # for the TLS handshake and a whole request
_SLOWEST = 8_000  # bytes in a second: a slower download is ended, and can be resumed
_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-store",
}


class Answer(NamedTuple):
    """The response that a route returns.

    Args:
        kind: the media type.
        content: bytes, or a file, for which clients may request a range to resume a download.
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


class _Handler(RequestHandler):
    routes: Routes
    timeout, max_body, common_headers = _REQUEST_SECONDS, MAX_REQUEST, _HEADERS
    error_statuses: ClassVar = {TooMany: HTTPStatus.TOO_MANY_REQUESTS, QuorateError: HTTPStatus.BAD_REQUEST}

    def route(self, method: str, path: str) -> None:
        """Dispatch a GET or POST request, and send the route's content or file; refuse unknown paths with 404."""
        if method == "GET":
            answer = self.routes.get(path)
        else:
            answer = self.routes.post(path, rate_limit_key(self.client_address[0]), self.read_body())
        if answer is None:
            raise Refused(HTTPStatus.NOT_FOUND, "there is nothing at this path", "GET / or /status.json")
        if isinstance(answer.content, Path):
            self.send_file(answer.kind, answer.content)
        else:
            self.send(HTTPStatus.OK, answer.kind, answer.content)

    def refuse(self, refused: Refused) -> None:
        """Send an error response with the refusal's status, and its problem and hint as JSON."""
        refusal = Refusal(error=refused.problem[:2000], hint=refused.hint and refused.hint[:2000])
        self.send(refused.status, "application/json", refusal.model_dump_json().encode())

    def length_refusal(self, length: str | None) -> Refused:
        """Return the 400 error for a request whose Content-Length is missing, invalid or too large."""
        problem = f"a request must state its length, at most {MAX_REQUEST} bytes"
        return Refused(HTTPStatus.BAD_REQUEST, problem, "Content-Length: N")


@contextmanager
def listening(host: str, port: int, certificate: Path, key: Path, routes: Routes) -> Iterator[int]:
    """Serve HTTPS requests in the background while the context lasts, and yield the port; port 0 picks a free one.

    Args:
        host: "::" for all networks, also those of IPv4.
        certificate: the server's certificate, as PEM.
        key: the server's private key, as PEM.

    Raises:
        RunError: if the server can't listen at the port.
    """
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.minimum_version = ssl.TLSVersion.TLSv1_2
    tls.load_cert_chain(certificate, key)
    handler = _Handler.bind(routes=routes)
    limits = Limits(_CONNECTIONS, _PER_ADDRESS, rate_limit_key, _REQUEST_SECONDS, _SLOWEST)
    try:
        try:
            server = PublicServer((host, port), handler, tls, limits)
        except OSError:
            if host != "::":
                raise
            server = PublicServer(("0.0.0.0", port), handler, tls, limits)  # a machine without IPv6
    except OSError as error:
        raise RunError(f"can't listen for volunteers at port {port}: {error.strerror}", "another --port") from error
    with serve_in_background(server):
        yield server.server_port
