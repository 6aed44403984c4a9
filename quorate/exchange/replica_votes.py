"""Majority votes among replicas: groups of workers that compute the same batches should produce the same bits.

A worker first sends the SHA-256 digest of its result. The digests show which workers agree, so that only one worker of
a majority has to send the result itself. The receivers compare it with the winning digest.

Source: Chen, Wang, Charles and Papailiopoulos, "DRACO: Byzantine-resilient distributed training via redundant
gradients", ICML 2018, section 3 (the majority vote); the digests are ours.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from quorate.core.digests import tensor_digest
from quorate.core.errors import RunError
from quorate.core.messages import require

_BLOCK = 1 << 16  # coordinates
_BITS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


@dataclass(frozen=True)
class VoteResult:
    """The outcome of a vote in each group of replicas.

    Args:
        majorities: the ranks that sent the winning result, for each group; the first one's copy is used.
        faulty: the ranks that sent another result, ascending; workers that sent none are not included.
    """

    majorities: tuple[tuple[int, ...], ...]
    faulty: tuple[int, ...]


def worker_groups(code: str, n: int, size: int) -> tuple[range, ...]:
    """Split n workers into groups of replicas; a group's ranks are also the indices of the batches that it computes.

    Args:
        code: the name of the redundancy code, for the message.
        n: the number of workers.
        size: workers per group.

    Raises:
        Incompatible: if n is not a multiple of the size; the hint gives the nearest valid n.
    """
    whole = max(1, (n + size // 2) // size)
    require(
        n > 0 and n % size == 0,
        f"{code} divides workers into groups of {size}, but {n} is not a multiple of {size}",
        f"workers = {whole * size}",
    )
    return tuple(range(first, first + size) for first in range(0, n, size))


def digest(result: Tensor) -> Tensor:
    """Return the SHA-256 digest of a result's dtype, shape and bits, by which replicas vote.

    Args:
        result: a tensor of any shape and dtype; if it is on a device, it is copied to the CPU.

    Returns:
        (32,), uint8, on the CPU. Two results that differ in a bit, e.g. 0.0 and -0.0, have different digests.
    """
    return torch.frombuffer(bytearray(tensor_digest(result)), dtype=torch.uint8)


def vote_by_bits(results: Sequence[Tensor | None], groups: Sequence[Sequence[int]], quorum: int) -> VoteResult:
    """Hold a majority vote in each group of replicas; two results agree if they are bit-identical.

    Args:
        results: all workers' results or their digests, in rank order; None if a worker sent none.
        groups: the ranks of each group.
        quorum: the number of equal results that a majority needs: s + 1 if up to s of 2s + 1 workers may be Byzantine
            or crash. In a tie, the result of the lowest rank wins.

    Raises:
        RunError: naming the group, if one has no majority.
    """

    def split_majority(group: Sequence[int]) -> tuple[list[int], list[int]]:
        """Return the ranks of a group that sent the most common result, and the ranks that sent another."""
        parties: list[tuple[Tensor, list[int]]] = []
        for rank in group:
            result = results[rank]
            if result is None:
                continue
            for shared, ranks in parties:
                if same_bits(result, shared):
                    ranks.append(rank)
                    break
            else:
                parties.append((result, [rank]))
        largest = max((ranks for _, ranks in parties), key=lambda ranks: len(ranks), default=[])
        return largest, [rank for _, ranks in parties if ranks is not largest for rank in ranks]

    return _outcome([split_majority(group) for group in groups], groups, quorum)


def same_bits(one: Tensor, other: Tensor) -> bool:
    """Return whether two tensors have the same dtype, shape and bits."""
    if (one.dtype, one.shape) != (other.dtype, other.shape):
        return False
    rows, size = (one.contiguous().view(-1), other.contiguous().view(-1)), one.element_size()
    wide = all(count * size % 8 == 0 for row in rows for count in (len(row), row.storage_offset()))
    bits = torch.int64 if wide else _BITS[size]
    return torch.equal(rows[0].view(bits), rows[1].view(bits))


def vote_by_distance(
    results: Sequence[Tensor | None], groups: Sequence[Sequence[int]], quorum: int, tolerance: float
) -> VoteResult:
    """Hold a majority vote in each group of replicas; two results agree if they are close.

    In every group the result wins that has the most others close to it. If honest results are close to each other, the
    winner is close to one of them. A worker is faulty only if its result is more than twice as far from the winner,
    which no honest one is.

    Args:
        results: all workers' results, (d,) each, in rank order; None if a worker sent none.
        groups: the ranks of each group.
        quorum: see `vote_by_bits`; the winning result itself counts.
        tolerance: "close" is a Euclidean distance of at most this fraction of the median norm of the group's results.

    Raises:
        RunError: naming the group, if one has no majority. A result that is not finite agrees with none.
    """

    def split_majority(group: Sequence[int]) -> tuple[list[int], list[int]]:
        """Return the ranks close to a group's winning result, the winner first, and the ranks that are far from it."""
        sent = [(rank, result) for rank in group if (result := results[rank]) is not None]
        distances = _distances([result for _, result in sent])
        norms = [row[-1] for row in distances[:-1]]
        finite = [index for index, norm in enumerate(norms) if norm < torch.inf]
        if not finite:
            return [], [rank for rank, _ in sent]
        radius = tolerance * sorted(norms[index] for index in finite)[(len(finite) - 1) // 2]
        close = {index: [other for other in finite if distances[index][other] <= radius] for index in finite}
        best = min(
            finite, key=lambda index: (-len(close[index]), sum(distances[index][other] for other in close[index]))
        )
        faulty = [rank for index, (rank, _) in enumerate(sent) if not distances[best][index] <= 2 * radius]
        return [sent[index][0] for index in (best, *(other for other in close[best] if other != best))], faulty

    return _outcome([split_majority(group) for group in groups], groups, quorum)


def _distances(results: Sequence[Tensor]) -> list[list[float]]:
    """Return the pairwise Euclidean distances (m + 1, m + 1) of m results and the zero vector; inf if not finite."""
    m = len(results)
    squares = torch.zeros(m + 1, m + 1, dtype=torch.float64, device="cpu")
    for first in range(0, len(results[0]) if results else 0, _BLOCK):
        rows = [each[first : first + _BLOCK].double().cpu() for each in results]
        for one, row in enumerate(rows):
            for other in range(one):
                squares[one, other] += (row - rows[other]).square_().sum()
            squares[m, one] += row.square().sum()
    distances: list[list[float]] = (squares + squares.T).sqrt_().nan_to_num_(nan=torch.inf).tolist()
    return distances


def _outcome(
    parties: Sequence[tuple[Sequence[int], Sequence[int]]], groups: Sequence[Sequence[int]], quorum: int
) -> VoteResult:
    """Build a `VoteResult` from each group's (majority, faulty ranks); raise if a majority is below the quorum."""
    for number, (group, (party, _)) in enumerate(zip(groups, parties, strict=True)):
        if len(party) < quorum:
            raise RunError(
                f"group {number} (ranks {', '.join(map(str, group))}) has no majority: at most {len(party)} of its"
                f" {len(group)} results agree, and {quorum} are needed",
                "use a larger `s`; if no worker is Byzantine, the replicas compute different bits: use the same number"
                " of threads on all, or set `tolerance`",
            )
    faulty = sorted(rank for _, ranks in parties for rank in ranks)
    return VoteResult(tuple(tuple(party) for party, _ in parties), tuple(faulty))


def filter_malformed(results: Sequence[Tensor | None], like: Tensor) -> tuple[list[Tensor | None], list[int]]:
    """Replace results of the wrong shape or dtype by None; return the results and the ranks that sent those."""
    expected = [
        each if each is not None and (each.shape, each.dtype) == (like.shape, like.dtype) else None for each in results
    ]
    return expected, [rank for rank, each in enumerate(results) if each is not None and expected[rank] is None]


def winning_results(vote: VoteResult, results: Sequence[Tensor | None]) -> list[Tensor]:
    """Return the winning result of each group that has one."""
    return [result for party in vote.majorities for rank in party[:1] if (result := results[rank]) is not None]
