"""All clients are always available."""

from __future__ import annotations

from math import inf

from quorate.core.prng import Rand
from quorate.federated.availability.common.spans import Spans

_EVER = Spans([(-inf, inf)])


def always(client: int, rand: Rand) -> Spans:
    """Return the same availability for all clients."""
    return _EVER
