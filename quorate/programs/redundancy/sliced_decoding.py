"""Divides the decoding of a linear code among committees of workers, so that nobody receives all results in full.

A committee has at least 2s + 1 workers. It receives one slice of every result, and each member decodes that slice. The
members vote by digests, and send the winning slice of the mean to all workers. A winner has s + 1 votes, so an honest
worker has decoded it. With k committees, a worker receives and decodes 1 / k of the results.

Byzantine workers can prevent an agreement, for instance by sending different slices to the members. The step then has
no result here, and the caller gathers the whole results.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import cache

import torch
from torch import Tensor
from torch.nn.functional import pad

from quorate.core.errors import RunError
from quorate.core.node import Node, once_in_simulation
from quorate.exchange.redundancy_codes import Code, Decoded
from quorate.exchange.replica_votes import VoteResult, vote_by_bits
from quorate.programs.redundancy.coded_exchange import as_message, shape_placeholder, vote_and_decode

_TAG = 1
_Cache = dict[tuple[int, ...], tuple[Sequence[Tensor | None], Tensor | None]]


def count_committees(code: Code, size: int) -> int:
    """Return the number of slices that `size` workers can decode separately; 1 if the code needs whole results."""
    return size // (2 * code.s + 1) if getattr(code, "_decodes_slices", False) else 1


@dataclass(frozen=True)
class _Committees:
    """The vote on decoded slices, as a `VotingCode`. Worker i belongs to committee i mod `count`."""

    count: int
    quorum: int
    by_digest = True

    def vote(self, digests: Sequence[Tensor | None]) -> VoteResult:
        groups = [range(first, len(digests), self.count) for first in range(self.count)]
        try:
            return vote_by_bits(digests, groups, self.quorum)
        except RunError:
            return VoteResult((), ())

    def mean(self, winners: Sequence[Tensor]) -> Tensor:
        """Return the committees' reports as rows; none if a committee has no majority."""
        return torch.stack(tuple(winners)) if winners else torch.empty(0)


_get_committees = cache(_Committees)  # simulated workers share a vote's work only if they pass the same object


async def decode_in_slices(
    node: Node, code: Code, result: Tensor | None, emits: Tensor, like: Tensor, excluded: Collection[int], votes: bool
) -> Decoded | None:
    """Decode the results of all workers. Return None, on all workers, if the committees don't agree.

    Args:
        result: This worker's encoded result; None if it sends nothing.
        emits: A template with a result's shape (m,) and dtype. Each of the d coordinates has m / d adjacent entries.
        like: A template (d,) with the gradients' dtype.
        excluded: The ranks whose results and votes are ignored.
        votes: Whether this worker helps its committee.
    """
    count = count_committees(code, node.size)
    lengths = await node.all_gather((torch.tensor([0 if result is None else len(result)]),))
    if len(like) < count or any(int(length) not in (0, len(emits)) for (length,) in lengths):
        return None
    senders = [rank for rank, (length,) in enumerate(lengths) if length and rank not in excluded]
    parts = like.tensor_split(count)
    sizes = [len(part) * (len(emits) // len(like)) for part in parts]
    slices = await _exchange_slices(node, result, emits, sizes, senders)

    width = node.size + len(parts[0])
    report = None
    if votes:
        shared: _Cache = once_in_simulation(lengths, dict)
        report = await node.compute(lambda: _decode_once(shared, code, slices, parts[node.rank % count], width))
    committees = _get_committees(count, code.s + 1)
    voted = await vote_and_decode(
        node, committees, report, report, shape_placeholder(like, width), node.size // count, excluded
    )
    # An outvoted member is not convicted: it may have received other slices than the majority.
    return await node.compute(_join_reports, voted.mean, [len(part) for part in parts], node.size)


async def _exchange_slices(
    node: Node, result: Tensor | None, emits: Tensor, sizes: list[int], senders: Collection[int]
) -> list[Tensor | None]:
    """Send each worker its committee's slice of the result; return the slices for this worker, by rank."""
    own = node.rank % len(sizes)
    slices: list[Tensor | None] = [None] * node.size
    _, template = as_message(None, emits[: sizes[own]])
    receiving = [node.recv(rank, template, _TAG) for rank in senders if rank != node.rank]
    sending = []
    if result is not None and node.rank in senders:
        parts = result.split(sizes)
        slices[node.rank] = parts[own]
        for distance in range(1, node.size):  # so that not all workers begin with the same receiver
            rank = (node.rank + distance) % node.size
            message, _ = as_message(parts[rank % len(sizes)], emits)
            sending.append(node.send(rank, message, _TAG))
    for arrival in receiving:
        rank, (received,) = await arrival
        slices[rank] = received
    for departure in sending:
        await departure
    return slices


def _decode_once(
    shared: _Cache, code: Code, slices: Sequence[Tensor | None], like: Tensor, width: int
) -> Tensor | None:
    """Return `_decode_slice`, computed once for the simulated workers that have received the same tensors."""
    key = tuple(map(id, slices))
    if key not in shared:
        shared[key] = slices, _decode_slice(code, slices, like, width)  # keeping the slices keeps their ids unique
    return shared[key][1]


def _decode_slice(code: Code, slices: Sequence[Tensor | None], like: Tensor, width: int) -> Tensor | None:
    """Return a member's report (width,): a flag for each faulty worker, then the slice's mean; None if it has none."""
    try:
        decoded = code.decode(slices, like)
    except RunError:
        return None
    is_faulty = like.new_tensor([rank in decoded.faulty for rank in range(len(slices))])
    report = torch.cat([is_faulty, decoded.mean])
    return pad(report, (0, width - len(report)))


def _join_reports(reports: Tensor, lengths: Sequence[int], size: int) -> Decoded | None:
    """Join the reports (k, width) if all are complete and blame the same workers, as a decoding of the whole would."""
    if not len(reports) or reports.isnan().any():
        return None
    is_faulty = reports[:, :size]
    if (is_faulty != is_faulty[0]).any():
        return None
    mean = torch.cat([report[size : size + length] for report, length in zip(reports, lengths, strict=True)])
    return Decoded(mean, tuple(is_faulty[0].nonzero().flatten().tolist()))
