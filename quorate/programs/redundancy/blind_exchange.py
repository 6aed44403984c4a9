"""The exchange of a blind vote: a server adds one protected message of each group, and the workers verify the sum.

The first ranks are workers, in groups of replicas; the last one is the server. Workers may fail, as long as their group
keeps a majority. All functions are called by all ranks. `groups` are the numbers of the groups that take part.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.digests import DIGEST_BYTES, tensor_digest
from quorate.core.errors import RunError
from quorate.core.messages import Ragged
from quorate.core.node import Departed, Node
from quorate.exchange.replica_votes import digest, vote_by_bits
from quorate.privacy.group_masks import PairKeys, derive_key
from quorate.privacy.projections import inner_products, sketch
from quorate.programs.redundancy.group_keys import Roles

VOTE, BALLOT, REQUEST, UPLOAD, VALUE = 1, 2, 3, 4, 5  # tags


class Ballot(NamedTuple):
    """The outcome of a vote by digests, as a rank has received it from the server.

    Args:
        digests: (groups, 32), uint8, the digests of the winning messages.
        faulty: (workers,), uint8, 1 for each worker that voted differently from its group.
        own: (32,), this worker's vote; None if it has none.
        majorities: the ranks that voted for each group's winning message; known to the server only.
    """

    digests: Tensor
    faulty: Tensor
    own: Tensor | None = None
    majorities: tuple[tuple[int, ...], ...] = ()

    @property
    def seed(self) -> bytes:
        """A public seed, which nobody knows before all groups have voted."""
        return derive_key(tensor_digest(self.digests), "seed of a vote")


async def vote(node: Node, roles: Roles, groups: Sequence[int], message: Tensor | None) -> Ballot:
    """Vote on each group's message by digest: the server takes the members' majority, and sends the outcome to all.

    Args:
        message: the protected words (d,), int32, for which this worker votes; None if it does not vote.

    Raises:
        RunError: if a group has no majority.
    """
    server, workers = roles.workers, range(roles.workers)
    like = Ragged((torch.empty(len(groups), DIGEST_BYTES, dtype=torch.uint8), torch.empty(server, dtype=torch.uint8)))
    if node.rank != server:
        own = None if message is None else await node.compute(digest, message)
        await node.send(server, _message_or_empty(own, _DIGEST), VOTE)
        _, (digests, faulty) = await node.recv(server, like, BALLOT)
        if (digests.shape, faulty.shape) != (like[0].shape, like[1].shape):
            raise RunError(f"rank {server}, the server, has sent no valid outcome of the vote")
        return Ballot(digests, faulty, own)
    votes = await _receive_from_all(node, workers, _DIGEST, VOTE)
    outcome = await node.compute(vote_by_bits, votes, [roles.groups[group] for group in groups], roles.s + 1)
    digests = torch.stack([each for party in outcome.majorities if (each := votes[party[0]]) is not None])
    faulty = _ranks_to_mask(outcome.faulty, server)
    await _send_to_all(node, workers, Ragged((digests, faulty)), BALLOT)
    return Ballot(digests, faulty, None, outcome.majorities)


async def blind_sum(
    node: Node, roles: Roles, ballot: Ballot, upload: Tensor | None, like: Tensor, step: int
) -> tuple[Tensor, Tensor]:
    """Have the server request each group's winning message, add them up, and send the sum to all workers.

    Args:
        upload: the message that this worker sends on request: the one that it voted for, unless it is Byzantine.
        like: a template with the shape and dtype of a message.
        step: the step number, which rotates the member of each majority that is asked first.

    Returns:
        The sum (d,), int32, of the messages, which is that of the words; and flags (workers,), uint8, 1 for workers
        that have sent another message than they voted for, or none.

    Raises:
        RunError: if no member of a group sends the message that it voted for.
    """
    if node.rank == roles.workers:
        total, faulty = await _collect_and_sum(node, ballot, like, step)
        await _send_to_all(node, range(roles.workers), Ragged((total, faulty)), REQUEST)
        return total, faulty
    while True:
        _, (total, faulty) = await node.recv(roles.workers, Ragged((like, ballot.faulty)), REQUEST)
        if len(total):
            return total, faulty if len(faulty) == roles.workers else torch.zeros_like(ballot.faulty)
        await node.send(roles.workers, _message_or_empty(upload, like), UPLOAD)  # an empty message is a request


async def _collect_and_sum(node: Node, ballot: Ballot, like: Tensor, step: int) -> tuple[Tensor, Tensor]:
    """As the server, fetch one message per group that matches its digest.

    Return the sum, and flags that mark the senders that failed.
    """
    total, unsent = torch.zeros_like(like), set[int]()
    request, missing = Ragged((like[:0], ballot.faulty[:0])), dict(enumerate(ballot.majorities))
    for attempt in range(max(map(len, ballot.majorities))):
        if not missing:
            break
        asked = {
            group: party[(step + attempt) % len(party)] for group, party in missing.items() if attempt < len(party)
        }
        await _send_to_all(node, asked.values(), request, REQUEST)
        received = await _receive_from_all(node, asked.values(), like, UPLOAD)
        for (group, rank), message in zip(asked.items(), received, strict=True):
            if message is not None and torch.equal(await node.compute(digest, message), ballot.digests[group]):
                total += message
                del missing[group]
            else:
                unsent.add(rank)
    if missing:
        ranks = ", ".join(map(str, ballot.majorities[min(missing)]))
        raise RunError(f"none of the ranks {ranks} has sent the message that all of them voted for", "a larger `s`")
    return total, _ranks_to_mask(unsent, len(ballot.faulty))


async def agreed_values(node: Node, roles: Roles, groups: Sequence[int], own: Tensor | None, like: Tensor) -> Tensor:
    """Send a value directly to all ranks, and return each group's majority value (groups, k).

    The server relays nothing.

    Args:
        own: (k,), this worker's value; None if it sends none.
        like: (k,), a template for a value.

    Raises:
        RunError: if a group has no majority.
    """
    others = [rank for rank in range(node.size) if rank != node.rank]
    sending = node.spawn(_send_to_all(node, others, _message_or_empty(own, like), VALUE))
    received = dict(zip(others, await _receive_from_all(node, others, like, VALUE), strict=True)) | {node.rank: own}
    await sending
    values = [received[rank] for rank in range(roles.workers)]
    outcome = await node.compute(vote_by_bits, values, [roles.groups[group] for group in groups], roles.s + 1)
    return torch.stack([each for party in outcome.majorities if (each := values[party[0]]) is not None])


async def verify_sum(
    node: Node,
    roles: Roles,
    groups: Sequence[int],
    ballot: Ballot,
    keys: PairKeys | None,
    words: Tensor | None,
    total: Tensor,
    d: int,
) -> None:
    """Verify that the server's sum is that of the groups' words.

    Each group sends inner products of its words with random coefficients, masked, so that only their sum can be read:
    it must be that of the server's sum. The coefficients follow from all that the server has sent. If it has sent
    different sums, or another digest than a group's, the inner products don't fit together. Their masks follow from it
    as well: else the difference of two members' inner products could be read.

    Args:
        keys: the keys of this worker's group; None on the server.
        words: (d,), int32, the unmasked update of this worker's group; None if it sends nothing.
        total: the sum that this rank has received.
        d: the expected length of the sum.

    Raises:
        RunError: if the sum is wrong, or a group has no majority.
    """
    own, received = None, await node.compute(tensor_digest, total) if node.rank < roles.workers else b""
    if keys is not None and words is not None and ballot.own is not None:
        digests = ballot.digests.clone()
        digests[groups.index(keys.group)] = ballot.own
        seed = _coefficient_seed(received, digests)
        masks = keys.masks(groups, "inner products", seed.hex())
        own = masks.add(await node.compute(inner_products, words, seed))
    products = await agreed_values(node, roles, groups, own, torch.empty(2, dtype=torch.int64))
    if node.rank < roles.workers:
        await node.compute(_require_sum, products, total, d, _coefficient_seed(received, ballot.digests), roles.workers)


def _coefficient_seed(total: bytes, digests: Tensor) -> bytes:
    """Derive the seed of the verification coefficients from the digests of the sum and of the groups' messages."""
    return derive_key(total + tensor_digest(digests), "coefficients")


def _require_sum(products: Tensor, total: Tensor, d: int, seed: bytes, server: int) -> None:
    """Raise `RunError` unless the groups' inner products add up to those of the server's sum."""
    if len(total) != d or not torch.equal(products.sum(0), inner_products(total, seed)):
        raise RunError(
            f"rank {server}, the server, has sent a sum that does not match the groups' messages",
            "resume the run with another server",
        )


def require_sketches(sketches: Tensor, total: Tensor, seed: bytes) -> None:
    """Raise unless the groups' sketches (groups, 64) add up to the sketch of their sum (d,).

    Raises:
        RunError: if they don't add up to the sketch of the sum.
    """
    if not torch.equal(sketches.sum(0), sketch(total, seed)):
        raise RunError(
            "the sketches of the groups' updates don't add up to that of their sum: a group has forged its own",
            "recompute the updates of this step from the newest checkpoint",
        )


_DIGEST = torch.empty(DIGEST_BYTES, dtype=torch.uint8)


def _ranks_to_mask(ranks: Iterable[int], workers: int) -> Tensor:
    flags = torch.zeros(workers, dtype=torch.uint8)
    flags[list(ranks)] = 1
    return flags


def _message_or_empty(tensor: Tensor | None, like: Tensor) -> Ragged:
    """Wrap a tensor in a ragged message; for None, return one with no rows."""
    return Ragged((like[:0] if tensor is None else tensor,))


async def _send_to_all(node: Node, ranks: Iterable[int], message: Ragged, tag: int) -> None:
    """Send a message to several ranks, of which some may have failed."""
    for sending in [node.send(rank, message, tag) for rank in ranks]:
        with suppress(Departed):
            await sending


async def _receive_from_all(node: Node, ranks: Iterable[int], like: Tensor, tag: int) -> list[Tensor | None]:
    """Receive a tensor from each of several ranks; None for those that have failed, or sent the wrong length."""
    received: list[Tensor | None] = []
    for coming in [node.recv(rank, Ragged((like,)), tag) for rank in ranks]:
        try:
            _, (tensor,) = await coming
            received.append(tensor if len(tensor) == len(like) else None)
        except Departed:
            received.append(None)
    return received
