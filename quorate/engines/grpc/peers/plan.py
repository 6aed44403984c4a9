"""Plans which chunks of a request the server sends to each client, and which chunks clients fetch from each other.

Clients are divided into groups. The server sends each chunk to one client of a group, and the other members fetch it
from that client. So a group needs little more than one copy from the server, and each client sends about as much as it
receives.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

GROUP = 32
"""The maximum number of clients in a group that exchanges chunks."""
_UPLOADS = 4  # unreachable clients served per reachable client; they only download
_SOURCES = 2  # of a chunk, at most


@dataclass(frozen=True)
class Share:
    """The sources from which one client gets the chunks that it lacks.

    Args:
        direct: the SHA-256 of the chunks that the server sends.
        sources: the clients that hold each remaining chunk, by its SHA-256, the preferred client first.
    """

    direct: list[str] = field(default_factory=list)
    sources: dict[str, list[int]] = field(default_factory=dict)


def plan(missing: Mapping[int, Sequence[str]], held: Mapping[int, Collection[str]]) -> dict[int, Share]:
    """Decide for each client which chunks the server sends directly, and which peers provide the rest.

    Args:
        missing: the SHA-256 of the chunks that each client lacks.
        held: the SHA-256 of the chunks that each reachable client holds; such a client may also be in `missing`.
    """
    reachable = [client for client in missing if client in held]
    others = [client for client in missing if client not in held]
    holders = [client for client in held if client not in missing]
    served = _UPLOADS * (len(reachable) + len(holders))
    shares = {client: Share(list(missing[client])) for client in others[served:]}
    exchanging = reachable + others[:served]
    groups = -(-len(exchanging) // GROUP)
    for group in range(groups):
        members = exchanging[group::groups]
        sources = [client for client in members if client in held] + holders[group::groups][:GROUP]
        shares |= _plan_group(
            {client: missing[client] for client in members}, {client: held[client] for client in sources}
        )
    return shares


def _plan_group(missing: Mapping[int, Sequence[str]], held: Mapping[int, Collection[str]]) -> dict[int, Share]:
    """Plan the chunk sources within one group of clients, balancing the uploads among them."""
    shares = {client: Share() for client in missing}
    holders: dict[str, list[int]] = {sha256: [] for chunks in missing.values() for sha256 in chunks}
    for client, chunks in held.items():
        for sha256 in holders.keys() & chunks:
            holders[sha256].append(client)

    def assign_direct(client: int, sha256: str) -> None:
        """Plan that the server sends a chunk directly to a client, which becomes a source if it is reachable."""
        shares[client].direct.append(sha256)
        if client in held:
            holders[sha256].append(client)

    lacking = {client: set(chunks) for client, chunks in missing.items()}
    for place, (client, chunks) in enumerate(missing.items()):
        if chunks:  # one chunk at least, which shows the client how fast the server is
            assign_direct(client, chunks[place % len(chunks)])
    for sha256, clients in holders.items():
        candidates = [client for client in shares if client in held and sha256 in lacking[client]]
        if not clients and candidates:
            assign_direct(min(candidates, key=lambda client: len(shares[client].direct)), sha256)
    uploads = Counter[int]()
    for client, chunks in missing.items():
        direct = set(shares[client].direct)
        for sha256 in chunks:
            if sha256 in direct:
                continue
            sources = sorted(holders[sha256], key=lambda each: uploads[each])[:_SOURCES]
            if sources:
                shares[client].sources[sha256] = sources
                uploads[sources[0]] += 1
            else:
                shares[client].direct.append(sha256)
    return shares
