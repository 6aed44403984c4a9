"""Network addresses of the form HOST:PORT."""

from __future__ import annotations

import re
from ipaddress import ip_address

from quorate.core.errors import RecipeError

_HOST = re.compile(
    r"(?=.{1,253}$)[A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?(\.[A-Za-z0-9_]([A-Za-z0-9_-]*[A-Za-z0-9_])?)*"
)


def parse_address(address: str, default_port: int | None = None, min_port: int = 1) -> tuple[str, int]:
    """Parse HOST:PORT or [IPv6]:PORT into host and port; the port may be omitted if there is a default.

    Args:
        min_port: the lowest port accepted; pass 0 to allow asking for any free port.

    Raises:
        RecipeError: if it is not an address.
    """
    host, colon, digits = address.rpartition(":")
    if not colon or (address.count(":") > 1 and not host.endswith("]")):
        host, digits = address, "" if default_port is None else str(default_port)
    host = host[1:-1] if host.startswith("[") and host.endswith("]") else host
    if not (_HOST.fullmatch(host) or is_ip(host)) or not digits.isascii() or not digits.isdigit():
        raise RecipeError(f"`{address}` is not an address of the form HOST:PORT", "fl.example.org:9092")
    if not min_port <= int(digits) <= 65535:
        raise RecipeError(f"the port in `{address}` is not between {min_port} and 65535", "fl.example.org:9092")
    return host, int(digits)


def format_address(host: str, port: int) -> str:
    """Return HOST:PORT, as `parse_address` reads it."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_ip(host: str) -> bool:
    """Return whether a host is an IP address, and not a name."""
    try:
        ip_address(host)
    except ValueError:
        return False
    return True
