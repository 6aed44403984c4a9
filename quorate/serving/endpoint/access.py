"""Access control for an HTTP endpoint: an API key for programs, and CORS for allowed web pages.

Sources: RFC 6750, section 2.1 (bearer tokens); WHATWG, "Fetch", section "CORS protocol".
"""

from __future__ import annotations

import hashlib
import hmac
import os
import re
from collections.abc import Sequence
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING

from quorate.core.errors import RecipeError
from quorate.network.addresses import parse_address
from quorate.network.allowed_hosts import is_loopback
from quorate.network.http_refusal import Refused

if TYPE_CHECKING:
    from starlette.datastructures import Headers

KEY_VARIABLE = "QUORATE_API_KEY"
_LONGEST_KEY = 1024  # characters
_ORIGIN = re.compile(r"[a-z][a-z0-9+.-]*://([a-z0-9._-]+|\[[0-9a-f:.]+\])(:[0-9]{1,5})?")


def read_key(file: Path | None) -> str | None:
    """Return the API key in a file, or else in the environment; None if there is none.

    Raises:
        RecipeError: if the file can't be read, or no header could hold the key. The message never shows it.
    """
    if file is None:
        key, source = os.environ.get(KEY_VARIABLE), KEY_VARIABLE
    else:
        source = "the file of --api-key-file"  # not its name, which may be the key by mistake
        try:
            with file.open(encoding="utf-8-sig", errors="replace") as opened:
                key = opened.read(2 * _LONGEST_KEY)
        except OSError as error:
            raise RecipeError(f"{source} can't be read: {error.strerror}", "--api-key-file FILE") from None
    if key is not None and not re.fullmatch(f"[!-~]{{1,{_LONGEST_KEY}}}", key := key.strip()):
        raise RecipeError(
            f"{source} must hold one key of 1 to {_LONGEST_KEY} ASCII characters without blanks",
            "generate one with openssl rand -hex 32",
        )
    return key


def require_loopback(address: str) -> None:
    """Refuse an address for an endpoint without a key, unless only this machine can reach it.

    Raises:
        RecipeError: If other machines can.
    """
    host, _ = parse_address(address, min_port=0)
    if not is_loopback(host.lower()):
        raise RecipeError(
            f"without an API key, anybody who reaches {address} could use the model",
            f"give --api-key-file FILE or set {KEY_VARIABLE}; or --no-api-key, if a firewall controls access",
        )


class Access:
    """The API key of an endpoint, of which only a hash is kept, and the origins that may use it.

    Args:
        key: The key that requests must have; None if they need none.
        origins: Web pages as SCHEME://HOST[:PORT], or "*" for all.

    Raises:
        RecipeError: if an origin has another form.
    """

    def __init__(self, key: str | None = None, origins: Sequence[str] = ()) -> None:
        """Store a hash of the endpoint's API key, and parse the origins that CORS allows."""
        self._digest, self.needs_key = _hash(key or ""), key is not None
        self.origins = frozenset(map(_parse_origin, origins))

    def has_key(self, headers: Headers) -> bool:
        """Return whether a request has the right API key, or needs none; the comparison takes constant time."""
        scheme, _, key = headers.get("Authorization", "").strip().partition(" ")
        is_right = hmac.compare_digest(_hash(key.strip()), self._digest)
        return not self.needs_key or (is_right and scheme.lower() == "bearer")

    def require_key(self, headers: Headers) -> None:
        """Raise `Refused` with status 401 unless `has_key`."""
        if not self.has_key(headers):
            problem = "the API key is wrong" if "Authorization" in headers else "the request has no API key"
            hint = "send the header Authorization: Bearer KEY"
            raise Refused(HTTPStatus.UNAUTHORIZED, problem, hint, {"WWW-Authenticate": "Bearer"})

    def allows_origin(self, headers: Headers) -> bool:
        """Return whether `--allow-origin` allows the web page that has sent a request."""
        return "*" in self.origins or self.origins.issuperset(headers.getlist("Origin"))


def _hash(key: str) -> bytes:
    """Return the SHA-256 digest of an API key."""
    return hashlib.sha256(key.encode(errors="replace")).digest()


def _parse_origin(text: str) -> str:
    """Return an origin as browsers send it: in lower case, and without the default port."""
    origin = text.lower().removesuffix("/")
    if origin != "*" and not _ORIGIN.fullmatch(origin):
        raise RecipeError(
            f"--allow-origin takes SCHEME://HOST[:PORT] without a path, or `*`; got `{text}`",
            "--allow-origin http://localhost:3000",
        )
    return origin.removesuffix({"http": ":80", "https": ":443"}.get(origin.partition(":")[0], ""))


OPEN = Access()
"""The default access settings: no API key, and no cross-origin web pages."""
