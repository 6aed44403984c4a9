"""gRPC servers to which only clients with a certificate of their federation can connect."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import grpc

from quorate.core.errors import RunError
from quorate.network.identity.credentials import ServerCredentials, ServerIdentity


@contextmanager
def listening(
    address: str,
    own: ServerIdentity,
    service: str,
    methods: Mapping[str, Any],
    options: Sequence[tuple[str, Any]],
    *,
    threads: int,
    grace: float,
    calls: int | None = None,
) -> Iterator[int]:
    """Run a gRPC server with mutual TLS at HOST:PORT during the context, and yield its port; port 0 takes a free one.

    Args:
        threads: maximum number of calls that are handled at a time.
        grace: seconds that calls in progress get to finish at shutdown.
        calls: maximum number of concurrent calls, beyond which calls are refused; None: they wait.

    Raises:
        RunError: if the address can't be bound.
    """
    pool = ThreadPoolExecutor(threads, thread_name_prefix=service)
    server = grpc.server(pool, options=options, maximum_concurrent_rpcs=calls)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, methods),))
    port = _add_port(
        server, address, own, RunError(f"can't listen at {address}", "another --listen, e.g. 0.0.0.0:9443")
    )
    server.start()
    try:
        yield port
    finally:
        server.stop(grace=grace).wait()
        pool.shutdown(wait=False, cancel_futures=True)


@asynccontextmanager
async def listening_async(
    address: str,
    own: ServerIdentity | ServerCredentials,
    handlers: Sequence[Any],
    options: Sequence[tuple[str, Any]],
    *,
    grace: float,
    calls: int,
    failure: RunError,
) -> AsyncIterator[int]:
    """Like `listening`, with generic handlers on the event loop; raises `failure` if the address can't be bound."""
    server = grpc.aio.server(handlers=handlers, options=options, maximum_concurrent_rpcs=calls)
    port = _add_port(server, address, own, failure)
    await server.start()
    try:
        yield port
    finally:
        await server.stop(grace=grace)


def server_credentials(key: bytes, certificate: bytes, authority: bytes) -> Any:
    """Return the credentials of a port that requires a client certificate signed by `authority`."""
    return grpc.ssl_server_credentials([(key, certificate)], authority, require_client_auth=True)


def _add_port(server: Any, address: str, own: ServerIdentity | ServerCredentials, failure: RunError) -> int:
    """Bind a mutual TLS port on the server and return its number; raise `failure` if that is not possible."""
    try:
        return int(server.add_secure_port(address, server_credentials(own.key, own.cert, own.ca)))
    except RuntimeError as error:
        raise failure from error
