"""A run's settings as a tracker's parameters: flat, and without credentials."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

HIDDEN = "(hidden)"
_SECRET_KEY = re.compile(
    r"pass(word|wd|phrase)|secret|credential|authorization|cookie|(api|access|private|auth)[_-]?key"
    r"|token($|\.)|(^|[._-])(auth|pwd|pass)($|\.)|[_-]key($|\.)",
    re.IGNORECASE,
)
_URL_USER = re.compile(r"(?<=://)[^/\s]*@")
_URL_QUERY = re.compile(r"(://[^?\s]*\?)\S+")


def flatten_settings(value: Any, key: str = "") -> dict[str, Any]:
    """Return nested tables by dotted keys, such as `optimizer.lr` and `codec.0.name`.

    Values are hidden if their key is named like a credential, and so are the user and the query of a URL.
    """
    if isinstance(value, list) and any(isinstance(each, Mapping) for each in value):
        value = dict(enumerate(value))
    if not isinstance(value, Mapping):
        return {key: HIDDEN if _SECRET_KEY.search(key) and not isinstance(value, bool) else hide_in_urls(value)}
    flat: dict[str, Any] = {}
    for name, each in value.items():
        flat |= flatten_settings(each, f"{key}.{name}" if key else str(name))
    return flat


def hide_in_urls(value: Any) -> Any:
    """Return a value without the users, passwords and queries of the URLs in it."""
    if isinstance(value, list):
        return [hide_in_urls(each) for each in value]
    if isinstance(value, str):
        return _URL_QUERY.sub(rf"\1{HIDDEN}", _URL_USER.sub(f"{HIDDEN}@", value))
    return value if isinstance(value, int | float) else str(value)
