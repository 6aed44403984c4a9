"""The exchange of results under a redundancy code: all-gather, or a vote by digests and one copy of each winner."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import partial
from itertools import pairwise
from operator import sub
from typing import Protocol, runtime_checkable

import torch
from torch import Tensor

from quorate.core.digests import DIGEST_BYTES
from quorate.core.errors import RecipeError
from quorate.core.messages import Message, Ragged
from quorate.core.node import Node, once_in_simulation
from quorate.exchange.aggregators import aggregator_name
from quorate.exchange.aggregators.common.properties import is_mean
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.collectives.backend import backend
from quorate.exchange.exchange import Exchange
from quorate.exchange.redundancy_codes import Code, Decoded
from quorate.exchange.replica_votes import VoteResult, digest

Piece = tuple[int, int]
"""A group, and the number of a piece of its result."""


def require_plain(
    exchange: Exchange, *, excludes: bool, without: str, instead: str = "leave out [aggregator] and [[pre_aggregator]]"
) -> None:
    """Raise if the exchange would compress, aggregate or sum the results before they are compared.

    Args:
        excludes: whether faulty workers are excluded for the rest of the run.
        without: the hint to show if the Byzantine workers change in every step.
        instead: the hint to show if the recipe has an aggregator.

    Raises:
        RecipeError: naming the component.
    """
    if not isinstance(exchange.codec, Identity):
        raise RecipeError(
            f"redundant results are compared with each other, which {exchange.codec} would change",
            "leave out [[codec]]",
        )
    if not is_mean(exchange.aggregator):
        raise RecipeError(
            f"faulty gradients are found by comparison, and {aggregator_name(exchange.aggregator)} has nothing to"
            " aggregate",
            instead,
        )
    if exchange.collective is not backend:
        raise RecipeError("gradients that are compared can't be summed by a collective", "leave out [collective]")
    if excludes and exchange.adversary is not None and exchange.adversary.resample_each_step:
        raise RecipeError("different workers are Byzantine in every step, so all would soon be excluded", without)


@runtime_checkable
class VotingCode(Protocol):
    """A redundancy code whose workers vote in groups."""

    @property
    def by_digest(self) -> bool:
        """Whether they can vote by digests."""

    def vote(self, digests: Sequence[Tensor | None], /) -> VoteResult:
        """Return the outcome of a vote by digests (32,) of all workers' results; None if a worker sent none."""

    def mean(self, winners: Sequence[Tensor], /) -> Tensor:
        """Return the mean (d,) of all batches' gradients, from the winning result of each group, in their order."""


async def gather_and_decode(
    node: Node, code: Code, result: Tensor | None, emits: Tensor, like: Tensor, excluded: Collection[int]
) -> Decoded:
    """Send this worker's result to all others, and decode the results of all.

    Args:
        result: this worker's encoded result; None if it sends nothing.
        emits: a template with a result's shape (m,) and dtype.
        like: (d,), a template with the gradients' dtype.
        excluded: the ranks whose results are ignored.
    """
    gathered = await node.all_gather(*as_message(result, emits))
    return await node.compute(
        once_in_simulation, gathered, lambda: code.decode(_unpack_results(gathered, excluded), like), code
    )


async def vote_and_decode(
    node: Node,
    code: VotingCode,
    result: Tensor | None,
    upload: Tensor | None,
    emits: Tensor,
    pieces: int,
    excluded: Collection[int],
) -> Decoded:
    """Vote by the digests of a result's pieces; then each worker of a majority sends some of the pieces to all others.

    A worker is faulty if it sends a piece with another digest than it voted for; another worker of the majority then
    sends this piece. So all links of a group are used at once, and a winning result is sent once. A piece that no
    worker of a majority sends counts as NaN.

    Args:
        result: the result that this worker votes for; None if it sends nothing.
        upload: the result that it sends on request, which is the same if it is honest.
        emits: a result's shape (m,) and dtype.
        pieces: the number of pieces of a result, at least 1.
        excluded: the ranks whose votes are ignored.

    Raises:
        RunError: if more results are wrong than the code withstands, and this is detected.
    """
    bounds = _piece_boundaries(len(emits), pieces)
    digests = None if result is None else await node.compute(_digests, result, bounds)
    gathered = await node.all_gather(*as_message(digests, torch.empty(pieces * DIGEST_BYTES, dtype=torch.uint8)))
    sent = _unpack_results(gathered, excluded)
    votes = [each if each is not None and len(each) == pieces * DIGEST_BYTES else None for each in sent]
    faulty = {rank for rank, each in enumerate(sent) if each is not None and votes[rank] is None}
    outcome = await node.compute(
        once_in_simulation,
        gathered,
        lambda: code.vote([None if each is None else digest(each) for each in votes]),
        code,
    )
    groups, received = len(outcome.majorities), dict[Piece, Tensor]()
    attempts = max(map(len, outcome.majorities), default=1)
    mean: Tensor | None = None
    for attempt in range(attempts):
        requests = _assign_missing_pieces(outcome.majorities, pieces, received, attempt)
        uploads = await node.all_gather(*as_message(_select_pieces(upload, requests.get(node.rank, ()), bounds), emits))
        collect = partial(
            _verify_pieces, code, received, uploads, requests, votes, bounds, groups, attempt == attempts - 1
        )
        received, mean = await node.compute(once_in_simulation, uploads, collect, code)
        faulty |= {rank for rank, requested in requests.items() if any(piece not in received for piece in requested)}
        if mean is not None:
            break
    assert mean is not None
    return Decoded(mean, tuple(sorted({*outcome.faulty, *faulty})))


def _piece_boundaries(length: int, pieces: int) -> list[int]:
    """Return the indices at which the pieces of a result start, and the length."""
    return [length * piece // pieces for piece in range(pieces + 1)]


def _digests(result: Tensor, bounds: Sequence[int]) -> Tensor:
    """Return the digests of a result's pieces, (32 pieces,), uint8; the result may have any length."""
    return torch.cat([digest(result[first:last]) for first, last in pairwise([*bounds[:-1], len(result)])])


def _assign_missing_pieces(
    majorities: Sequence[Sequence[int]], pieces: int, received: Collection[Piece], attempt: int
) -> dict[int, list[Piece]]:
    """Return, by rank, the missing pieces that each worker has to send; each attempt asks another majority member."""
    requests: dict[int, list[Piece]] = {}
    for group, party in enumerate(majorities):
        for piece in range(pieces):
            if (group, piece) not in received and attempt < len(party):
                requests.setdefault(party[(piece + attempt) % len(party)], []).append((group, piece))
    return requests


def _select_pieces(upload: Tensor | None, requested: Sequence[Piece], bounds: Sequence[int]) -> Tensor | None:
    """Concatenate the requested pieces of a result; None if there is no result or no request."""
    if upload is None or not requested:
        return None
    return torch.cat([upload[bounds[piece] : bounds[piece + 1]] for _, piece in requested])


def _verify_pieces(
    code: VotingCode,
    received: Mapping[Piece, Tensor],
    uploads: Sequence[Message],
    requests: Mapping[int, Sequence[Piece]],
    votes: Sequence[Tensor | None],
    bounds: Sequence[int],
    groups: int,
    last: bool,
) -> tuple[dict[Piece, Tensor], Tensor | None]:
    """Add the uploaded pieces that match their votes to the received ones.

    The mean is also returned once the pieces are complete, or on the last attempt.
    """
    valid = dict(received)
    for rank, requested in requests.items():
        lengths = [bounds[piece + 1] - bounds[piece] for _, piece in requested]
        vote = votes[rank]
        if len(uploads[rank][0]) != sum(lengths) or vote is None:
            continue
        for (group, piece), part in zip(requested, uploads[rank][0].split(lengths), strict=True):
            if torch.equal(digest(part), vote[piece * DIGEST_BYTES : (piece + 1) * DIGEST_BYTES]):
                valid[group, piece] = part
    pieces = len(bounds) - 1
    if len(valid) < groups * pieces and not last:
        return valid, None
    emits = uploads[0][0]
    missing = [emits.new_full((length,), torch.nan) for length in map(sub, bounds[1:], bounds[:-1])]
    winners = [
        torch.cat([valid.get((group, piece), missing[piece]) for piece in range(pieces)]) for group in range(groups)
    ]
    return valid, code.mean(winners)


def as_message(tensor: Tensor | None, emits: Tensor) -> tuple[Ragged, Ragged]:
    """Wrap a tensor (or no rows for None) in a ragged message; also return the template of the longest such message."""
    return Ragged((emits.new_empty(0) if tensor is None else tensor,)), Ragged((emits.to("meta"),))


def shape_placeholder(like: Tensor, length: int) -> Tensor:
    """Return a placeholder (length,) with the dtype and device of `like`, backed by a single element."""
    return like.new_empty(1).expand(length)


def _unpack_results(gathered: Sequence[Message], excluded: Collection[int]) -> list[Tensor | None]:
    """Return each rank's tensor from gathered messages; None for excluded ranks and empty messages."""
    return [None if rank in excluded or not len(each) else each for rank, (each,) in enumerate(gathered)]
