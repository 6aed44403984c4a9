"""The network interfaces of this machine."""

from __future__ import annotations

import socket
from contextlib import suppress
from ipaddress import IPv6Address
from pathlib import Path


def interface_towards(address: str) -> str | None:
    """Return the network interface of the route to an address; None if it can't be determined. No packet is sent.

    By default, gloo advertises the address to which the machine's name resolves. If that is the wrong one, it hangs.
    """
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((address, 9))
            own = probe.getsockname()[0]
        return next((name for _, name in socket.if_nameindex() if interface_address(name) == own), None)
    except OSError:
        return None


def interface_address(interface: str) -> str | None:
    """Return the IPv4 address of a network interface; None if it has none."""
    import fcntl
    import struct

    request = struct.pack("256s", interface[:15].encode())
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
            reply = fcntl.ioctl(probe.fileno(), 0x8915, request)  # SIOCGIFADDR
    except OSError:
        return None
    return socket.inet_ntoa(reply[20:24])


def _find_ipv6_address(interface: str) -> str | None:
    """Return an IPv6 address of a network interface that is not link-local; None if it has none."""
    with suppress(OSError):
        for digits, *_, name in map(str.split, Path("/proc/net/if_inet6").read_text().splitlines()):
            address = IPv6Address(int(digits, 16))
            if name == interface and not address.is_link_local:
                return str(address)
    return None
