"""The port on which a federation's server listens for clients: gRPC over mutual TLS.

A server that runs several training runs in sequence keeps its port open between them: see `shared_port`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from contextvars import ContextVar
from typing import Any

import grpc

from quorate.core.errors import RunError
from quorate.core.log import log_to_stderr
from quorate.core.settings import FederationSettings
from quorate.engines.grpc import questions, renewal
from quorate.engines.grpc.protocol import METHOD, SERVICE
from quorate.engines.grpc.questions import Reply
from quorate.network.channels import _choose_window, channel_options
from quorate.network.identity.credentials import ServerIdentity
from quorate.network.secure_server import listening_async

_GRACE = 0.2  # seconds that open calls have when a server ends
_MOST_SHARED = 20_000  # calls at a time; a client has up to three

Serve = Callable[[object, Any], Awaitable[None]]


class _SharedPort(grpc.GenericRpcHandler):  # type: ignore[misc]
    """Routes gRPC calls to the server of the current training run.

    Args:
        always: handlers of the methods that are available even when no run is active, by name.
    """

    def __init__(self, always: Mapping[str, Any]) -> None:
        """Create a router of gRPC calls, with the handlers in `always` served regardless of the current run."""
        self.port = 0
        self._always, self._current = always, dict[str, Any]()

    def service(self, handler_call_details: Any) -> Any:
        """Return the handler for an incoming call, or None if there is none; gRPC calls this."""
        service, _, method = handler_call_details.method.removeprefix("/").partition("/")
        if service != SERVICE:
            return None
        if method == METHOD and method not in self._current:
            return grpc.stream_stream_rpc_method_handler(_abort_unavailable)
        return self._always.get(method) or self._current.get(method)

    @asynccontextmanager
    async def serving(self, serve: Serve, others: Mapping[str, Any]) -> AsyncIterator[int]:
        """Serve clients' streams, and other methods, while the context lasts; then end the streams that are open."""
        streams, over = set[asyncio.Task[None]](), asyncio.Event()

        async def serve_until_shutdown(requests: object, context: Any) -> None:
            """Serve one client stream, and abort it with UNAVAILABLE when the enclosing context exits."""
            stream, ends = asyncio.ensure_future(serve(requests, context)), asyncio.create_task(over.wait())
            streams.add(stream)
            try:
                await asyncio.wait([stream, ends], return_when=asyncio.FIRST_COMPLETED)
                if stream.done():
                    stream.result()
                else:  # gRPC tells a client nothing if the handler of its stream is cancelled
                    await context.abort(grpc.StatusCode.UNAVAILABLE, "the server has ended")
            finally:
                streams.discard(stream)
                stream.cancel()
                ends.cancel()

        self._current = {METHOD: grpc.stream_stream_rpc_method_handler(serve_until_shutdown), **others}
        try:
            yield self.port
        finally:
            self._current = {}
            if streams:
                await asyncio.wait(streams, timeout=_GRACE)
            over.set()


async def _abort_unavailable(_: object, context: Any) -> None:
    """Abort a client's stream because no training run is active; the client retries later."""
    await context.abort(grpc.StatusCode.UNAVAILABLE, "no training run is active now")


_SHARED: ContextVar[_SharedPort | None] = ContextVar("port", default=None)


@asynccontextmanager
async def shared_port(
    always: Mapping[str, Any], identity: ServerIdentity, settings: FederationSettings, address: str
) -> AsyncIterator[int]:
    """Listen at HOST:PORT for all servers that run within the context, and yield the port.

    Args:
        always: handlers of the methods that are available even when no run is active, by name.

    Raises:
        RunError: if it is not possible to listen at the address.
    """
    shared = _SharedPort(always)
    async with _open_server(shared, _MOST_SHARED, identity, settings, address) as shared.port:
        before = _SHARED.set(shared)
        try:
            yield shared.port
        finally:
            _SHARED.reset(before)


@asynccontextmanager
async def listening(
    serve: Serve,
    clients: int,
    identity: ServerIdentity,
    settings: FederationSettings,
    address: str,
    reply: Reply | None = None,
    streams: Mapping[str, Serve] | None = None,
    may_grow: bool = False,
    log: Callable[[str], None] = log_to_stderr,
) -> AsyncIterator[int]:
    """Listen for clients at HOST:PORT while the context lasts, and yield the port; port 0 picks a free one.

    Args:
        serve: handler for each client's stream.
        clients: number of clients.
        reply: handler for the questions that clients ask before they take part; None if there are none.
        streams: handlers for the streams of participants other than clients, by method name.
        may_grow: whether any number of further clients may be invited while the server runs.
        log: callback for the refusal of a client that asks in another protocol.

    Raises:
        RunError: if the server can't listen at the address.
    """
    others = {} if reply is None else {questions.METHOD: questions.handler(identity, reply, log)}
    others |= {name: grpc.stream_stream_rpc_method_handler(each) for name, each in (streams or {}).items()}
    if (shared := _SHARED.get()) is not None:
        async with shared.serving(serve, others) as port:
            yield port
        return
    handlers = {METHOD: grpc.stream_stream_rpc_method_handler(serve), **others}
    own = grpc.method_handlers_generic_handler(SERVICE, handlers)
    calls = (2 + len(streams or {})) * clients + 16
    async with _open_server(own, calls, identity, settings, address, may_grow) as port:
        yield port


def _open_server(
    handler: Any,
    calls: int,
    identity: ServerIdentity,
    settings: FederationSettings,
    address: str,
    may_grow: bool = False,
) -> AbstractAsyncContextManager[int]:
    """Return a context manager that runs a gRPC server for up to `calls` concurrent calls, and yields its port."""
    handlers = handler, grpc.method_handlers_generic_handler(SERVICE, {renewal.METHOD: renewal.handler(identity)})
    options = [*channel_options(settings), *_choose_window(address, calls)]
    failure = RunError(f"can't listen at {address}", "another --address, e.g. 0.0.0.0:9443")
    most = max(calls, _MOST_SHARED) if may_grow else calls
    return listening_async(address, identity, handlers, options, grace=_GRACE, calls=most, failure=failure)
