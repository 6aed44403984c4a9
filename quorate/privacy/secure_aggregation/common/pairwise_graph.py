"""The stages of a round's clients, and the graph in which they are neighbours."""

from __future__ import annotations

import hashlib
import struct
from functools import lru_cache

from quorate.privacy.secure_aggregation.common.pairwise_keys import LABEL

ABSENT, KNOWN, SHARED, SURVIVED = range(4)
"""The stages of a client in a round: it has sent nothing, keys, shares, or its masked update."""


def clients_at(stages: bytes, stage: int) -> list[int]:
    """Return the clients that have reached a stage."""
    return [client for client, each in enumerate(stages) if each >= stage]


@lru_cache(maxsize=16)
def client_ring(stages: bytes, round: int) -> tuple[list[int], dict[int, int]]:
    """Return a round's clients in pseudorandom ring order (nearby clients are neighbours), and each one's position."""
    clients = clients_at(stages, KNOWN)
    seed = hashlib.sha256(LABEL + struct.pack(f"<Q{len(clients)}I", round, *clients)).digest()
    ring = sorted(clients, key=lambda client: hashlib.sha256(seed + struct.pack("<I", client)).digest())
    return ring, {client: place for place, client in enumerate(ring)}
