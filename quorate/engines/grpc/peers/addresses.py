"""The IP addresses at which the clients of a federation can reach each other."""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from urllib.parse import unquote

from quorate.network.addresses import parse_address

Address = IPv4Address | IPv6Address


def unwrap_ipv4(address: Address) -> Address:
    """Convert an IPv4-mapped IPv6 address to IPv4; return any other address unchanged."""
    return getattr(address, "ipv4_mapped", None) or address


def remote_address(peer: str) -> Address | None:
    """Return the address of the other end of a gRPC stream; None if it is not an IP address.

    Args:
        peer: gRPC's peer string, such as `ipv4:192.0.2.7:50000` or `ipv6:%5B2001:db8::7%5D:50000`.
    """
    kind, _, rest = unquote(peer).partition(":")
    host = rest.rpartition(":")[0].strip("[]")
    with suppress(ValueError):
        return unwrap_ipv4(ip_address(host)) if kind in ("ipv4", "ipv6") else None
    return None


def may_connect(own: Address, other: Address) -> bool:
    """Return whether a client at address `own` may be directed to another client's address `other`.

    A loopback address refers to a different machine for each client, and a link-local address to a different network.
    """
    if other.is_loopback:
        return own.is_loopback
    return not (other.is_link_local or other.is_multicast or other.is_unspecified or other.is_reserved)


async def local_addresses(server: str) -> tuple[Address, ...]:
    """Return the addresses of this machine from which it reaches a server; nothing is sent.

    Args:
        server: HOST:PORT.
    """
    host, port = parse_address(server)
    found = dict[Address, None]()
    with suppress(OSError):
        for family, kind, _, _, target in await asyncio.get_running_loop().getaddrinfo(
            host, port, type=socket.SOCK_DGRAM
        ):
            with suppress(OSError, ValueError), socket.socket(family, kind) as probe:
                probe.connect(target)  # of a datagram socket: it only chooses the route
                found[ip_address(probe.getsockname()[0])] = None
    return tuple(found)
