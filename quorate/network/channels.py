"""gRPC channels: their options, and why a connection failed."""

from __future__ import annotations

from quorate.core.settings import FederationSettings
from quorate.network.frames import HEADER_BYTES, MAX_CHUNK
from quorate.network.proxy import proxy_options

_MIN_PING_MS = 50  # half of the shortest `keepalive` that settings allow


def channel_options(settings: FederationSettings, direct: bool = False) -> list[tuple[str, int | str]]:
    """Return gRPC's options of the connection between client and server, for either side.

    Args:
        direct: without the HTTP proxy that is in use.

    What a side accepts does not depend on its own settings: the other's may differ within their limits. The names are
    those of gRPC's `include/grpc/impl/channel_arg_names.h`. `keepalive_timeout_ms` has no effect in gRPC 1.85, which
    waits a minute for the answer to a ping. Less would disconnect clients on slow links, where an answer follows an
    upload: so the server notices that a client is gone by its signs of life, `ALIVE` or `KEEPALIVE`.
    """
    interval = int(1000 * settings.keepalive)
    return [
        ("grpc.max_receive_message_length", MAX_CHUNK + HEADER_BYTES + (1 << 16)),
        ("grpc.max_send_message_length", -1),
        ("grpc.keepalive_time_ms", interval),
        ("grpc.keepalive_timeout_ms", interval),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        ("grpc.http2.min_ping_interval_without_data_ms", _MIN_PING_MS),  # of pings that arrive
        ("grpc.max_concurrent_streams", 4),
        ("grpc.so_reuseport", 0),
        ("grpc.use_local_subchannel_pool", 1),
        *([("grpc.enable_http_proxy", 0)] if direct else proxy_options()),
    ]


def is_foreign(details: str) -> bool:
    """Return whether a connection failed because the server has no valid certificate of this federation."""
    return any(text in details for text in ("CERTIFICATE_VERIFY_FAILED", "Hostname Verification", "Peer name"))
