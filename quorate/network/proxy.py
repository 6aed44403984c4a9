"""The HTTP proxy through which clients connect, by CONNECT (RFC 9110, section 9.3.6). There is none unless they say so.

gRPC does this itself, and encrypts end to end: the proxy learns the server's address and the amount of data. An
environment variable holds the setting, so that it is that of all connections, also of processes that a client starts.
"""

from __future__ import annotations

import os
import re
from urllib.parse import urlsplit

from quorate.core.errors import RecipeError

VARIABLE = "QUORATE_PROXY"
_ENVIRONMENT = "environment"
_USUAL = (
    "grpc_proxy",
    "https_proxy",
    "http_proxy",
)  # see gRPC's doc/environment_variables.md; it also reads `no_proxy`
_EXAMPLE = "--proxy http://proxy.example:3128"
_REFUSED = re.compile(r"HTTP proxy returned response code (\d+)")  # gRPC's words
_REASONS = {
    "407": "it wants a user and a password: --proxy http://USER:PASSWORD@HOST:PORT",
    "403": "its operator has to allow CONNECT to the server's port",
}


def use_proxy(proxy: str | None) -> None:
    """Connect through a proxy from now on.

    Args:
        proxy: its address, or "environment" for the usual variables; None: nothing changes.

    Raises:
        RecipeError: if it is not valid.
    """
    if proxy:
        _address(proxy)
        os.environ[VARIABLE] = proxy


def proxy_options() -> list[tuple[str, int | str]]:
    """Return gRPC's options for the proxy that is in use, or for none; see its `doc/core/default_http_proxy_mapper.md`.

    Raises:
        RecipeError: if it is not valid.
    """
    proxy = os.environ.get(VARIABLE)
    if not proxy:
        return [("grpc.enable_http_proxy", 0)]
    return [("grpc.enable_http_proxy", 1), ("grpc.http_proxy", _address(proxy))]


def explained(reason: str) -> str:
    """Return why a connection has failed, with what to do if a proxy has refused it."""
    if (found := _REFUSED.search(reason)) is None:
        return reason
    what = _REASONS.get(found[1], "its operator knows why")
    return f"the HTTP proxy has refused the connection with status {found[1]}: {what}"


def _address(proxy: str) -> str:
    """Return a proxy's URL in the form that gRPC understands; it would ignore others, and connect directly."""
    if proxy == _ENVIRONMENT:
        proxy = next((os.environ[name] for name in _USUAL if os.environ.get(name)), "")
        if not proxy:
            raise RecipeError(f"none of the variables {', '.join(_USUAL)} is set, in lower case", _EXAMPLE)
    url = proxy if "://" in proxy else f"http://{proxy}"
    try:
        parts = urlsplit(url)
        valid = parts.scheme == "http" and bool(parts.hostname) and bool(parts.port) and parts.path in ("", "/")
    except ValueError:
        valid = False
    if not valid:
        shown = re.sub(r"[^/]*@", "", proxy)  # without a password
        raise RecipeError(f"`{shown}` is not the address of an HTTP proxy, with its port", _EXAMPLE)
    return url
