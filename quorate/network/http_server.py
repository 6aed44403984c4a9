"""Runs uvicorn in a background thread. See `http_app` for requests, and `http_limits` for connections."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import uvicorn
from anyio.to_thread import current_default_thread_limiter
from starlette.types import ASGIApp

from quorate.network.background import start_thread
from quorate.network.http_app import log_failure
from quorate.network.http_limits import Listener

_HEAD_BYTES = 1 << 16  # of a request's line and headers, at most


@contextmanager
def serve_in_background(
    app: ASGIApp,
    listener: Listener,
    headers: Mapping[str, str] = {},
    certificate: Path | None = None,
    key: Path | None = None,
) -> Iterator[None]:
    """Serve an application while the context lasts, and then close the listener.

    Requests that are under way at the end are still answered, but nobody waits for them.

    Args:
        headers: Headers that are added to every response.
        certificate: The server's certificate for TLS, as PEM; None serves plain HTTP.
        key: The certificate's private key, as PEM.
    """
    config = uvicorn.Config(
        partial(listener.run_request, app),
        interface="asgi3",
        http="h11",
        ws="none",
        lifespan="off",
        proxy_headers=False,  # or a client could choose the address under which it is limited
        log_config=None,
        log_level="critical",  # or strangers would decide what is in the log
        access_log=False,  # URLs may hold secrets
        headers=[("Server", "quorate"), *headers.items()],
        timeout_keep_alive=int(listener.limits.seconds),
        h11_max_incomplete_event_size=_HEAD_BYTES,
        ssl_certfile=certificate,
        ssl_keyfile=key,
    )
    config.load()  # here, so that the caller gets the error of a damaged certificate
    server = uvicorn.Server(config)
    start_thread(partial(_run, server, listener), f"HTTP server at port {listener.port}")
    try:
        yield
    finally:
        server.should_exit = True
        listener.has_closed.wait()


def _run(server: uvicorn.Server, listener: Listener) -> None:
    """Run a server to its end. Outside the main thread, uvicorn installs no signal handlers."""
    # Other event loops, such as uvloop, would not call `Listener.accept`.
    with listener, asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:
        runner.get_loop().set_exception_handler(lambda loop, context: log_failure(context.get("exception")))
        runner.run(_serve(server, listener))


async def _serve(server: uvicorn.Server, listener: Listener) -> None:
    """Answer requests, and enforce the deadlines of their connections."""
    # Requests wait for their batch in threads, of which Starlette would use only 40.
    current_default_thread_limiter().total_tokens = listener.limits.connections
    serving = asyncio.create_task(server.serve([listener]))
    while not serving.done():
        listener.end_overdue_connections()
        await asyncio.wait([serving], timeout=0.1)
    serving.result()
