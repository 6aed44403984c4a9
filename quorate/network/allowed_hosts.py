"""Checks of the headers `Host` and `Origin`, which keep other web pages from using a server through a browser.

Any page that is open in a browser can send requests to the browser's machine. It can even read the answers, if it makes
its own name point there (DNS rebinding). The browser then sends that name as `Host`, and the page as `Origin`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from http import HTTPStatus
from ipaddress import ip_address
from typing import TYPE_CHECKING

from quorate.core.errors import RecipeError
from quorate.network.addresses import format_address, is_ip, parse_address
from quorate.network.http_refusal import Refused

if TYPE_CHECKING:
    from starlette.datastructures import Headers

Address = tuple[str, int]
"""A host in lower case and a port; 0 stands for the default port of HTTP or HTTPS."""


def is_loopback(host: str) -> bool:
    """Return whether only this machine can reach a server that listens at a host."""
    return host == "localhost" or (is_ip(host) and ip_address(host).is_loopback)


def _parse_host(text: str) -> Address | None:
    """Parse NAME or NAME:PORT into a normalised address; return None if the text is neither."""
    try:
        host, port = parse_address(text.strip(), default_port=0, min_port=0)
    except (RecipeError, ValueError):
        return None
    return host.lower(), 0 if port in (80, 443) else port


def _parse_origin(text: str) -> Address | None:
    """Parse an HTTP or HTTPS origin into a normalised address; return None if it is invalid."""
    scheme, _, rest = text.partition("://")
    return _parse_host(rest) if scheme in ("http", "https") else None


def _format_host(address: Address) -> str:
    """Format an address as HOST:PORT, omitting the default port."""
    return format_address(*address).removesuffix(":0")


def parse_names(names: Sequence[str]) -> tuple[Address, ...]:
    """Parse the values of `--allow-host` into addresses; each may begin with `https://` or `http://`.

    Raises:
        RecipeError: if one is not NAME or NAME:PORT.
    """
    found = []
    for name in names:
        address = _parse_origin(name.removesuffix("/")) or _parse_host(name)
        if address is None:
            raise RecipeError(
                f"--allow-host takes NAME or NAME:PORT, without a path or a wildcard; got `{name}`",
                "--allow-host quorate.example.org",
            )
        found.append(address)
    return tuple(found)


@dataclass(frozen=True)
class AllowedHosts:
    """The host names that a server accepts in requests: IP addresses, `localhost`, and the configured ones.

    Args:
        own: The host at which the server listens.
        named: The addresses that people type to reach it, usually those of a proxy; see `parse_names`.
        any_host: Whether to accept every `Host` header.
    """

    own: str = ""
    named: tuple[Address, ...] = ()
    any_host: bool = False

    @classmethod
    def for_programs(cls, host: str, bound: str, named: tuple[Address, ...]) -> AllowedHosts:
        """Build the allow-list of a server without a password; one open to the network with no named hosts allows any.

        Args:
            bound: The IP address that `host` resolves to.
        """
        return cls(host, named, any_host=not named and not is_loopback(bound))

    def urls(self) -> list[str]:
        """Return the URL of each named address behind a proxy with TLS."""
        return [f"https://{_format_host(each)}" for each in self.named]

    def require_host(self, headers: Headers) -> None:
        """Reject a request whose `Host` header is not allowed. The port is not checked, as it may be a tunnel's.

        Raises:
            Refused: with status 421.
        """
        names = {"localhost", self.own.lower(), *(name for name, _ in self.named)}
        for text in () if self.any_host else headers.getlist("Host"):  # browsers always send one
            host = _parse_host(text)
            if host is None or not (host[0] in names or is_ip(host[0])):
                problem = f"this server does not answer under the name {text[:100]!r}"
                raise Refused(HTTPStatus.MISDIRECTED_REQUEST, problem, _allow_host_hint(host))

    def require_origin(self, headers: Headers, *, has_cookie: bool = False) -> None:
        """Reject a cross-origin request from another web page. Programs send no `Origin`, and are accepted.

        Args:
            has_cookie: The request has a valid cookie, so it comes from a browser and must have an `Origin`. Browsers
                send a cookie only to the name that has set it, so the name in `X-Forwarded-Host` is accepted, too.

        Raises:
            Refused: if the origin is not allowed, with status 403.
        """
        own = [headers.get("Host", ""), headers.get("X-Forwarded-Host", "") if has_cookie else ""]
        for text in headers.getlist("Origin") or ([""] if has_cookie else []):
            origin = _parse_origin(text)
            if origin is None or origin not in (*map(_parse_host, own), *self.named):
                raise Refused(
                    HTTPStatus.FORBIDDEN,
                    f"this request comes from a web page whose origin is not allowed: {text[:100]!r}",
                    _allow_host_hint(origin),
                )


def _allow_host_hint(address: Address | None) -> str | None:
    """Return the hint to start the server with `--allow-host` for a rejected address; None if there is no address."""
    return (
        None
        if address is None
        else f"if that is your proxy, start the server with --allow-host {_format_host(address)}"
    )
