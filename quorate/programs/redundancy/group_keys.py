"""Groups of replicas and their keys: the members agree on a group key, and every two groups on a key for masks."""

from __future__ import annotations

from dataclasses import dataclass
from secrets import token_bytes

import torch
from torch import Tensor

from quorate.core.keys import KEY_BYTES, Unsealer
from quorate.core.messages import Message, Ragged
from quorate.core.node import Node
from quorate.exchange.replica_votes import vote_by_bits
from quorate.privacy.group_masks import (
    SEALED_SECRET_BYTES,
    PairKeys,
    agree_on_key,
    pair_keys,
    public_key,
    seal_to_all,
)


@dataclass(frozen=True)
class Roles:
    """The assignment of ranks to groups of replicas; the rank after the last worker is the server.

    Args:
        groups: the ranks of each group of replicas.
        s: the number of workers of each group that may be Byzantine.
    """

    groups: tuple[range, ...]
    s: int

    @property
    def workers(self) -> int:
        """The number of workers, which is also the server's rank."""
        return self.groups[-1].stop

    def group_index(self, rank: int) -> int:
        """Return the number of a worker's group."""
        return rank // len(self.groups[0])


async def agree_on_keys(node: Node, roles: Roles) -> PairKeys | None:
    """Run the key agreement, and return the keys that this worker's group shares with the others; None on the server.

    Raises:
        RunError: if a group has no honest majority.
    """
    own = Unsealer() if node.rank < roles.workers else None
    publics = await _gather_bytes(node, None if own is None else own.public, KEY_BYTES)
    sealed, members = None, range(0)
    if own is not None:
        members = roles.groups[roles.group_index(node.rank)]
        sealed = await node.compute(seal_to_all, token_bytes(KEY_BYTES), [publics[rank] for rank in members])
    everything = await _gather_bytes(node, sealed, len(roles.groups[0]) * SEALED_SECRET_BYTES)
    key = None
    if own is not None:
        key = await node.compute(
            agree_on_key, own, [publics[rank] for rank in members], [everything[rank] for rank in members]
        )
    groups = await _gather_bytes(node, None if key is None else public_key(key), KEY_BYTES)
    votes = [torch.frombuffer(bytearray(each), dtype=torch.uint8) for each in groups[: roles.workers]]
    majorities = vote_by_bits(votes, roles.groups, roles.s + 1).majorities
    if key is None:
        return None
    return await node.compute(pair_keys, key, roles.group_index(node.rank), [groups[party[0]] for party in majorities])


async def _gather_optional(node: Node, own: Tensor | None, like: Tensor) -> list[Message]:
    """All-gather a tensor of variable length from each rank; a rank with None sends an empty one."""
    sent = torch.empty(0, dtype=like.dtype) if own is None else own
    return await node.all_gather(Ragged((sent,)), Ragged((like.to("meta"),)))


async def _gather_bytes(node: Node, own: bytes | None, length: int) -> list[bytes]:
    """All-gather `length` bytes from each rank; zeros for ranks that sent none, or the wrong length."""
    like = torch.empty(length, dtype=torch.uint8)
    gathered = await _gather_optional(
        node, None if own is None else torch.frombuffer(bytearray(own), dtype=torch.uint8), like
    )
    return [bytes(each.tolist()) if len(each) == length else bytes(length) for (each,) in gathered]
