"""Optional HTTP proxy through which clients connect, using CONNECT (RFC 9110, section 9.3.6). Off by default.

gRPC does the tunnelling itself, and encrypts end to end: the proxy learns only the server's address and the amount of
data. The setting is kept in an environment variable, so that it applies to all connections, including those of
processes that a client starts. A script with `federation=` has no `--proxy`, so its user sets that variable.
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
_EXAMPLE = f"--proxy http://proxy.example:3128; for a script, set the environment variable {VARIABLE} to that"
_REFUSED = re.compile(r"HTTP proxy returned response code (\d+)")  # gRPC's words
_REASONS = {
    "407": f"it requires a user and a password: set {VARIABLE}, or a command's --proxy, to"
    " http://USER:PASSWORD@HOST:PORT",
    "403": "its operator has to allow CONNECT to the server's port",
}


def use_proxy(proxy: str | None) -> None:
    """Connect through a proxy from now on.

    Args:
        proxy: the proxy's address, or "environment" to read the usual proxy variables; None: leave the setting
            unchanged.

    Raises:
        RecipeError: if it is not valid.
    """
    if proxy:
        _proxy_url(proxy)
        os.environ[VARIABLE] = proxy


def proxy_options() -> list[tuple[str, int | str]]:
    """Return gRPC's options for the proxy that is in use, or for none; see its `doc/core/default_http_proxy_mapper.md`.

    Raises:
        RecipeError: if it is not valid.
    """
    proxy = os.environ.get(VARIABLE)
    if not proxy:
        return [("grpc.enable_http_proxy", 0)]
    return [("grpc.enable_http_proxy", 1), ("grpc.http_proxy", _proxy_url(proxy))]


def explain_proxy_error(reason: str) -> str:
    """Turn gRPC's error text for a proxy's refusal into advice; return any other reason unchanged."""
    if (found := _REFUSED.search(reason)) is None:
        return reason
    what = _REASONS.get(found[1], "ask its operator for the reason")
    return f"the HTTP proxy has refused the connection with status {found[1]}: {what}"


def _proxy_url(proxy: str) -> str:
    """Validate a proxy setting and return it as an http:// URL; gRPC would ignore other forms and connect directly."""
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
