"""gRPC channels: their options, opening them with mutual TLS, back-off, and why a connection failed."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from typing import Any

import grpc

from quorate.core.settings import FederationSettings
from quorate.network.allowed_hosts import is_loopback
from quorate.network.frames import HEADER_BYTES, MAX_CHUNK
from quorate.network.identity.credentials import ClientIdentity
from quorate.network.proxy import proxy_options

_JITTER = random.SystemRandom()  # the global generator belongs to the user's script
_MIN_PING_MS = 50  # half of the shortest `keepalive` that settings allow
_TCP_TIMEOUT_MS = 20_000  # gRPC's default; TCP's retransmissions bridge a short outage within it
FIXED_WINDOW = (("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 1 << 23))
"""gRPC options that fix the receive window of a stream at 8 MiB, twice Linux's default TCP send buffer.

On a fast link, gRPC's own estimate grows to tens of MB, which it would buffer for each stream.
"""
_MOST_MEASURED = 128  # streams of a server whose windows may grow


def _choose_window(address: str, streams: int = 1) -> Sequence[tuple[str, int]]:
    """Return the options for the receive window at HOST:PORT, which follows gRPC's measurement of the link.

    The window is fixed where growth only costs memory: on loopback, and where many streams fill the link together.
    """
    host = address.rpartition(":")[0].strip("[]")
    if is_loopback(host) or streams > _MOST_MEASURED:
        return FIXED_WINDOW
    return (("grpc.http2.bdp_probe", 1),)


def channel_options(settings: FederationSettings, direct: bool = False) -> list[tuple[str, int | str]]:
    """Return the gRPC options for a connection between client and server, for either side.

    The limits that a side accepts do not depend on its own settings, because the other side's may differ. The names are
    those of gRPC's `include/grpc/impl/channel_arg_names.h`.

    On Linux, `keepalive_timeout_ms` becomes the socket's `TCP_USER_TIMEOUT` (gRFC A18): the kernel ends a connection
    whose data stay unacknowledged for that long. For the answer to a ping, which may queue behind an upload, gRPC 1.85
    waits a minute regardless. The server also detects a lost client by its missing heartbeats, after twice
    `keepalive`.

    Args:
        direct: whether to bypass the configured HTTP proxy.
    """
    interval = int(1000 * settings.keepalive)
    return [
        ("grpc.max_receive_message_length", MAX_CHUNK + HEADER_BYTES + (1 << 16)),
        ("grpc.max_send_message_length", -1),
        ("grpc.keepalive_time_ms", interval),
        ("grpc.keepalive_timeout_ms", max(interval, _TCP_TIMEOUT_MS)),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.http2.min_ping_interval_without_data_ms", _MIN_PING_MS),  # of pings that arrive
        ("grpc.max_concurrent_streams", 4),
        ("grpc.so_reuseport", 0),
        ("grpc.use_local_subchannel_pool", 1),
        *([("grpc.enable_http_proxy", 0)] if direct else proxy_options()),
    ]


def open_channel(
    identity: ClientIdentity,
    address: str,
    options: Sequence[tuple[str, int | str]],
    *,
    blocking: bool = False,
    server_name: str | None = None,
    authority: bytes | None = None,
) -> Any:
    """Open an asyncio channel to HOST:PORT with mutual TLS, using the client's current certificate.

    Args:
        blocking: Whether to return a channel for threads instead.
        server_name: Name that the server's certificate must have. Default: the host.
        authority: Certificate that must have signed the server's. Default: that of the client's federation.
    """
    credentials = grpc.ssl_channel_credentials(
        identity.ca if authority is None else authority, identity.key, identity.cert
    )
    if server_name is not None:
        options = [*options, ("grpc.ssl_target_name_override", server_name)]
    return (grpc if blocking else grpc.aio).secure_channel(address, credentials, options)


async def call_once(
    identity: ClientIdentity, address: str, settings: FederationSettings, method: str, request: bytes, timeout: float
) -> bytes:
    """Call `/SERVICE/METHOD` over a channel of its own, and return the response.

    Raises:
        grpc.aio.AioRpcError: if the call fails, or the server cancels it.
    """
    async with open_channel(identity, address, channel_options(settings)) as channel:
        try:
            return bytes(await channel.unary_unary(method)(request, timeout=timeout))
        except asyncio.CancelledError:
            if is_task_cancelled():
                raise
            empty = grpc.aio.Metadata()
            raise grpc.aio.AioRpcError(grpc.StatusCode.CANCELLED, empty, empty, "the call was cancelled") from None


def is_task_cancelled() -> bool:
    """Return whether a `CancelledError` is the current task's own: gRPC also raises one if a call is cancelled."""
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0


async def back_off(attempt: int, first: float, longest: float) -> None:
    """Wait before reconnecting: `first` seconds at attempt 0, doubling up to `longest`, less a jitter of up to half."""
    await asyncio.sleep(min(longest, first * 2 ** min(attempt, 30)) * _JITTER.uniform(0.5, 1))


def is_certificate_mismatch(details: str) -> bool:
    """Return whether gRPC's error details show that the server has no valid certificate of this federation."""
    return any(text in details for text in ("CERTIFICATE_VERIFY_FAILED", "Hostname Verification", "Peer name"))
