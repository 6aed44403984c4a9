"""A gRPC server in threads, to which only clients with a certificate of its federation can connect."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import grpc

from quorate.core.errors import RunError
from quorate.network.identity.credentials import ServerIdentity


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
    """Listen at HOST:PORT while the context lasts, and yield the port; port 0 takes a free one.

    Args:
        threads: the most calls that are answered at a time.
        grace: seconds in which calls may still be answered at the end.
        calls: beyond which further ones are refused; None: they wait.

    Raises:
        RunError: if that is not possible.
    """
    pool = ThreadPoolExecutor(threads, thread_name_prefix=service)
    server = grpc.server(pool, options=options, maximum_concurrent_rpcs=calls)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, methods),))
    credentials = grpc.ssl_server_credentials([(own.key, own.cert)], own.ca, require_client_auth=True)
    try:
        port = server.add_secure_port(address, credentials)
    except RuntimeError as error:
        raise RunError(f"can't listen at {address}", "another --listen, e.g. 0.0.0.0:9443") from error
    server.start()
    try:
        yield port
    finally:
        server.stop(grace=grace).wait()
        pool.shutdown(wait=False, cancel_futures=True)
