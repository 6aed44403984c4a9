"""The address that volunteers type to join: HOST:PORT/CODE, where the code authenticates the server."""

from __future__ import annotations

import re
from typing import NamedTuple

from quorate.core.errors import RecipeError
from quorate.network.addresses import format_address, parse_address
from quorate.network.identity import x509

_DIGITS = 32  # hexadecimal ones, which are 128 bits
_EXAMPLE = "quorate volunteer join train.example.org:9094/7d1f0c..., the whole line that the organiser gave you"


class JoinAddress(NamedTuple):
    """The address of a federation's enrolment port, and the code that authenticates it.

    Args:
        code: the first digits of the fingerprint of its certificate authority.
    """

    host: str
    port: int
    code: str

    def __str__(self) -> str:
        """Format the address as HOST:PORT/CODE."""
        return f"{format_address(self.host, self.port)}/{self.code}"


def parse(text: str) -> JoinAddress:
    """Read HOST:PORT/CODE.

    Raises:
        RecipeError: if it has another form.
    """
    address, slash, code = text.strip().removeprefix("https://").partition("/")
    code = code.strip().lower()
    if not slash or not code:
        raise RecipeError(f"`{text}` has no code after the address, by which the server is authenticated", _EXAMPLE)
    if not re.fullmatch(r"[0-9a-f]{32,64}", code, re.ASCII):
        raise RecipeError(
            f"the code in `{text}` has {len(code)} characters, but needs {_DIGITS} hexadecimal digits", _EXAMPLE
        )
    host, port = parse_address(address)
    return JoinAddress(host, port, code)


def authority_code(authority: bytes) -> str:
    """Return the join code of a certificate authority, given as PEM: the first digits of its fingerprint."""
    return x509.fingerprint(authority, "the authority's certificate")[:_DIGITS]
