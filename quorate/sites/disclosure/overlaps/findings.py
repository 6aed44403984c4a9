"""A reason to hold a study, and the hashes by which an approval names what it covers."""

from __future__ import annotations

import hashlib
import json
from typing import NamedTuple


class Finding(NamedTuple):
    """A reason to hold a study: a sentence for the operator, and the items of `Overlap.covers` that approve it."""

    text: str
    covers: frozenset[str]


def hash_json(value: object) -> str:
    """Return a hash of plain data."""
    return hashlib.sha256(json.dumps(value, sort_keys=True, default=str).encode()).hexdigest()[:32]
