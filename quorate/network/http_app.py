"""What our Starlette applications share: checks before routing, bodies of limited size, and responses to errors."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from http import HTTPStatus
from typing import Any

from starlette.applications import Starlette
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response
from starlette.routing import Match, Route
from starlette.types import ASGIApp, Receive, Scope, Send

from quorate.core.errors import QuorateError
from quorate.core.log import Problem, log_to_stderr
from quorate.network.background import describe, error_location
from quorate.network.http_refusal import Refused

Refuse = Callable[[Request, Refused], Response]
"""A function that returns the response to a refused request, in the format of a server."""


def create_app(
    routes: Sequence[Route],
    refuse: Refuse,
    statuses: Mapping[type[QuorateError], HTTPStatus] = {},
    *,
    is_public: bool = False,
) -> Starlette:
    """Return an application that answers all errors with `refuse`, including unknown paths and methods.

    Args:
        statuses: The status for each class of errors that the routes raise; any other error gets 500.
        is_public: Whether strangers send requests. They learn neither the list of routes, nor the cause of a 500.
    """

    async def on_refusal(request: Request, refused: Refused) -> Response:
        return refuse(request, refused)

    async def on_error(status: HTTPStatus, request: Request, error: QuorateError) -> Response:
        return refuse(request, Refused(status, error.problem, error.hint))

    async def on_unknown_path(request: Request, error: HTTPException) -> Response:
        hint = "GET /" if is_public else list_routes(routes)
        return refuse(request, Refused(HTTPStatus.NOT_FOUND, f"there is no {request.scope['path'][:100]}", hint))

    async def on_wrong_method(request: Request, error: HTTPException) -> Response:
        matching = [route for route in routes if route.matches(request.scope)[0] != Match.NONE]
        allowed = ", ".join(sorted(method for route in matching for method in route.methods or ()))
        problem = f"{request.scope['path'][:100]} does not take {request.method[:20]}"
        return refuse(
            request, Refused(HTTPStatus.METHOD_NOT_ALLOWED, problem, list_routes(matching), {"Allow": allowed})
        )

    async def on_failure(request: Request, error: Exception) -> Response:
        log_failure(error)
        cause = "" if is_public else f": {describe(error)}"
        return refuse(request, Refused(HTTPStatus.INTERNAL_SERVER_ERROR, f"the server has failed{cause}"))

    handlers: dict[Any, Any] = {Refused: on_refusal, 404: on_unknown_path, 405: on_wrong_method, 500: on_failure}
    handlers |= {kind: partial(on_error, status) for kind, status in statuses.items()}
    app = Starlette(routes=routes, exception_handlers=handlers)
    app.router.redirect_slashes = False
    return app


def list_routes(routes: Sequence[Route]) -> str:
    """Return the routes that are meant to be typed as text, such as "POST /predict, GET /health"."""
    return ", ".join(f"{min(route.methods or ())} {route.path_format}" for route in routes if route.include_in_schema)


def check_requests(app: ASGIApp, check: Callable[[Request], None], refuse: Refuse) -> ASGIApp:
    """Wrap an application in a middleware that lets `check` raise `Refused`, whatever the method and path."""

    async def checked(scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope)
        try:
            check(request)
        except Refused as refused:
            await refuse(request, refused)(scope, receive, send)
        else:
            await app(scope, receive, send)

    return checked


async def read_body(request: Request, most: int, hint: str | None = None) -> bytes:
    """Return a request's body, or refuse it with `hint` as soon as it is known to have more than `most` bytes."""
    length = request.headers.get("Content-Length")
    if (length is not None) == ("Transfer-Encoding" in request.headers):
        problem = "the request does not state its length in exactly one header"
        raise Refused(HTTPStatus.LENGTH_REQUIRED, problem, "Content-Length: N")
    too_large = HTTPStatus.REQUEST_ENTITY_TOO_LARGE
    if length is not None and int(length) > most:
        raise Refused(too_large, f"the request has {length} bytes, more than {most}", hint)
    body = bytearray()
    async for part in request.stream():
        body += part
        if len(body) > most:
            raise Refused(too_large, f"the request has at least {len(body)} bytes, more than {most}", hint)
    return bytes(body)


def log_failure(error: BaseException | None) -> None:
    """Log an unexpected error once, and without its text, which a stranger may have chosen."""
    if error is not None and not isinstance(error, ClientDisconnect):
        _log_once(f"an HTTP request has failed: {type(error).__name__}{error_location(error)}")


@cache
def _log_once(text: str) -> None:
    log_to_stderr(Problem(text))
