"""Reactive redundancy: each result is computed once, and again by other workers only if it is checked or disputed.

For each batch, the workers have an order. The first one, the primary, sends its gradient to all others. If it is
checked, the next s compute it as well, and send a vote of 32 bytes: whether their gradient has the same bits. One of
these s + 1 is honest, so that any forged gradient is disputed. Only then do s more compute it. Of the 2s + 1 votes, the
s + 1 honest ones are the majority.

Workers whose result is wrong are faulty, and are excluded from all later steps.

Source: Gupta and Vaidya, "Randomized reactive redundancy for Byzantine fault-tolerance in parallelized learning",
arXiv:1912.09528, 2019; there a server checks.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from math import inf
from statistics import median
from typing import Annotated, NamedTuple

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.digests import DIGEST_BYTES, tensor_digest
from quorate.core.errors import RunError
from quorate.core.messages import Message, require
from quorate.core.node import Node, once_in_simulation
from quorate.core.prng import Rand, StepContext
from quorate.exchange.exchange import Exchange
from quorate.exchange.outlier_scores import verdict
from quorate.exchange.replica_votes import digest, same_bits
from quorate.programs.redundancy.coded_exchange import as_message, require_plain, shape_placeholder
from quorate.training.training import Training

Probability = Annotated[float, Field(gt=0, le=1)]
Compute = Callable[[Sequence[int]], Awaitable[list[Tensor] | None]]
"""Returns the gradients (d,) that this worker sends for some batches; None if it sends nothing."""
Received = Mapping[int, Mapping[int, Tensor]]
"""Rows received, by batch and rank."""

LONG = 10.0
"""A gradient whose norm exceeds this multiple of the median norm is always checked."""
PRIMARY = range(1)
"""The position of the worker that computes a gradient in any case."""
_VOTE = torch.empty(DIGEST_BYTES, dtype=torch.uint8)
_AGREES = bytes(DIGEST_BYTES)
"""The vote of a worker whose gradient equals the primary's; the others vote by the digest of theirs."""


def require_honest_majority(size: int, s: int, exchange: Exchange | None) -> None:
    """Raise if there are too few workers to outvote s Byzantine ones, or the exchange would change the results.

    Raises:
        RecipeError: with valid settings in the hint.
    """
    require(
        size > 2 * s,
        f"{s} Byzantine workers of {size} can't be outvoted: at least {2 * s + 1} workers are needed",
        f"s = {(size - 1) // 2}, or workers = {2 * s + 1}",
    )
    if exchange is not None:
        require_plain(exchange, excludes=True, without="leave out `resample_each_step` in [adversary]")


@dataclass(frozen=True)
class BatchAssignment:
    """The order in which n workers compute the gradient of each of n batches.

    Args:
        excluded: the ranks that no longer take part.
        s: the number of the remaining workers that may be Byzantine or crash.
    """

    n: int
    excluded: frozenset[int]
    s: int

    @property
    def checkers(self) -> range:
        """The positions of the workers that check the primary's gradient."""
        return range(1, self.s + 1)

    @property
    def arbiters(self) -> range:
        """The positions of the workers that compute a disputed gradient."""
        return range(self.s + 1, 2 * self.s + 1)

    @cached_property
    def _indices(self) -> dict[int, int]:
        """The index of each remaining worker among the workers that are not excluded, by rank."""
        return {rank: index for index, rank in enumerate(rank for rank in range(self.n) if rank not in self.excluded)}

    def batches(self, rank: int, positions: range, among: Iterable[int]) -> list[int]:
        """Return the batches in `among` for which a worker has one of these positions (primary, checker or arbiter)."""
        index = self._indices.get(rank)
        return [] if index is None else [each for each in among if (index - each) % len(self._indices) in positions]

    def max_batches(self, positions: range) -> int:
        """Return the largest number of batches for which a worker has one of these positions."""
        return len(positions) * -(-self.n // len(self._indices))


class AgreedGradients(NamedTuple):
    """The gradients that honest workers agree on.

    Args:
        gradients: (d,) each, read-only, of all batches in their order.
        faulty: the ranks whose results were wrong.
        computed: the number of gradients that all workers together computed.
    """

    gradients: list[Tensor]
    faulty: frozenset[int]
    computed: int


class CheckedRound(NamedTuple):
    """The outcome of a round.

    Args:
        agreed: the results, and the workers that were faulty in this round.
        excluded: the ranks that did not take part.
        fault_counts: (n,), the number of rounds in which each rank was faulty.
    """

    agreed: AgreedGradients
    excluded: frozenset[int]
    fault_counts: Tensor

    def metrics(self, size: int) -> dict[str, float]:
        """Return the recorded metrics; `gradients` is the number computed per batch."""
        return {
            "convicted": float(len(self.agreed.faulty)),
            "excluded": float(len(self.excluded)),
            "gradients": self.agreed.computed / size,
        }


def check_stream(node: Node, training: Training, exchange: Exchange) -> Rand:
    """Return the random stream by which a worker requests checks.

    No other worker can predict it. In a simulated attack it follows from the seed, so that the run is reproducible.
    """
    return node.secret() if exchange.adversary is None else training.rand.fold("asks", node.rank)


def assign_batches(size: int, fault_counts: Tensor, s: int) -> BatchAssignment:
    """Return the assignment of batches to the workers that have never been faulty."""
    excluded = frozenset(fault_counts.nonzero().flatten().tolist())
    return BatchAssignment(size, excluded, s - len(excluded))


def no_faults(size: int) -> Tensor:
    """Return the fault counts (n,) before the first round."""
    return torch.zeros(size, dtype=torch.int64)


async def checked_round(
    node: Node,
    exchange: Exchange,
    at: StepContext,
    fault_counts: Tensor,
    s: int,
    check: float,
    stream: Rand,
    compute: Compute,
    like: Tensor,
) -> CheckedRound:
    """Run one round of reactive redundancy: exchange and check results, and update the workers' fault counts.

    Args:
        fault_counts: see `CheckedRound`.
        s: the number of workers that may be Byzantine or crash.
        check: the probability that at least one honest worker requests a check.
        stream: see `check_stream`.
        compute, like: see `agree`.

    Raises:
        RunError: if more than s workers send wrong results or none, and this is detected.
    """
    size, assignment = node.size, assign_batches(node.size, fault_counts, s)
    requests = None if check == 1 else stream.fold(at.step).seed < _per_worker_probability(check, size - s) * 2**63
    agreed = await agree(node, assignment, compute, like, requests)
    faulty = assignment.excluded | agreed.faulty
    if len(faulty) > s:
        raise RunError(
            f"step {at.step + 1}: workers {sorted(faulty)} sent wrong results, but s = {s}",
            f"s = {len(faulty)}; if no worker is Byzantine, the workers compute different bits: use the same number of"
            " threads and the same kind of processor on all",
        )
    if node.rank == 0 and exchange.on_scores is not None:
        exchange.on_scores(verdict(at, assignment.excluded, agreed.faulty))
    fault_counts = fault_counts.clone()
    fault_counts[sorted(agreed.faulty)] += 1
    return CheckedRound(agreed, assignment.excluded, fault_counts)


def _per_worker_probability(probability: float, workers: int) -> float:
    """Return each worker's request probability such that at least one of them requests a check with `probability`."""
    return float(1 - (1 - probability) ** (1 / max(1, workers)))


async def agree(
    node: Node, assignment: BatchAssignment, compute: Compute, like: Tensor, requests: bool | None
) -> AgreedGradients:
    """Compute this worker's gradients, send them to all others, and check theirs.

    Args:
        like: (d,), a template for a gradient.
        requests: whether this worker requests a check, which it sends when all have sent their gradients; None: every
            step is checked.

    Raises:
        RunError: if more than `assignment.s` workers send wrong results or none, and this is detected.
    """
    every, s = range(assignment.n), assignment.s
    own = await compute(assignment.batches(node.rank, PRIMARY, every))
    coming = node.spawn(_gather_rows_by_batch(node, assignment, PRIMARY, every, own, like, _pass_through))
    ahead = await compute(assignment.batches(node.rank, assignment.checkers, every)) if requests is None else None
    first, faulty = await coming
    gradients = {batch: gradient for batch, by_rank in first.items() for gradient in by_rank.values()}
    checked: Sequence[int] = every if s else ()
    disputed: Sequence[int] = ()
    if s and requests is not None:
        checked = await _select_batches_to_check(node, assignment, gradients, requests)
    if checked:
        mine = assignment.batches(node.rank, assignment.checkers, checked)
        recomputed = ahead if requests is None else await compute(mine)
        primaries = [gradients.get(batch) for batch in mine]
        votes = None if recomputed is None else await node.compute(_votes, recomputed, primaries)
        polled, malformed = await _gather_rows_by_batch(
            node, assignment, assignment.checkers, checked, votes, _VOTE, _pass_through
        )
        against = {batch for batch, by_rank in polled.items() if any(bool(vote.any()) for vote in by_rank.values())}
        disputed = [batch for batch in checked if batch in against or batch not in gradients]
        faulty = faulty | malformed
    if disputed:
        recomputed = await compute(assignment.batches(node.rank, assignment.arbiters, disputed))
        settle = partial(_settle_disputes, s, disputed, first, polled)
        settled, outvoted = await _gather_rows_by_batch(
            node, assignment, assignment.arbiters, disputed, recomputed, like, settle
        )
        gradients, faulty = gradients | settled, faulty | outvoted
    missing = [batch for batch in every if batch not in gradients]
    if missing:
        raise RunError(
            f"no worker sent the gradient of batch {missing[0]}, but all should be honest, as"
            f" {len(assignment.excluded)} faulty ones are excluded already",
            "a larger `s`",
        )
    computed = assignment.n + s * (len(checked) + len(disputed))
    return AgreedGradients([gradients[batch] for batch in every], faulty, computed)


async def _gather_rows_by_batch[T](
    node: Node,
    assignment: BatchAssignment,
    positions: range,
    among: Sequence[int],
    rows: list[Tensor] | None,
    like: Tensor,
    make: Callable[[Received, frozenset[int]], T],
) -> T:
    """All-gather each worker's rows, group them by batch, and return `make` of the result.

    In a simulation, it is computed only once.

    Args:
        rows: this worker's rows, each shaped like `like`, for the batches in which it has one of these positions.
    """
    emits = shape_placeholder(like, assignment.max_batches(positions) * len(like))
    whole = None if not rows else rows[0] if len(rows) == 1 else torch.cat(rows)
    gathered = await node.all_gather(*as_message(whole, emits))
    return await node.compute(
        once_in_simulation,
        gathered,
        lambda: make(*_group_rows_by_batch(gathered, assignment, positions, among, len(like))),
    )


def _pass_through(received: Received, malformed: frozenset[int]) -> tuple[Received, frozenset[int]]:
    """Return the received rows and the malformed ranks as they are."""
    return received, malformed


def _group_rows_by_batch(
    gathered: Sequence[Message], assignment: BatchAssignment, positions: range, among: Sequence[int], length: int
) -> tuple[Received, frozenset[int]]:
    """Return the gathered rows by batch and rank, and the ranks whose message had an unexpected length."""
    received: dict[int, dict[int, Tensor]] = {}
    malformed = set()
    for rank, (rows,) in enumerate(gathered):
        batches = assignment.batches(rank, positions, among)
        if len(rows) not in (0, len(batches) * length):
            malformed.add(rank)
        elif len(rows):
            for batch, row in zip(batches, rows.split(length), strict=True):
                received.setdefault(batch, {})[rank] = row
    return received, frozenset(malformed - assignment.excluded)


async def _select_batches_to_check(
    node: Node, assignment: BatchAssignment, gradients: Mapping[int, Tensor], requests: bool
) -> list[int]:
    """Return the batches to check: all if any worker requests it, else those with missing or very long gradients."""
    gathered = await node.all_gather((torch.tensor([requests], dtype=torch.uint8),))

    def select_batches() -> list[int]:
        """Return all batches if a check was requested, else those with a missing, non-finite or very long gradient."""
        if any(bool(each) for rank, (each,) in enumerate(gathered) if rank not in assignment.excluded):
            return list(range(assignment.n))
        norms = {batch: float(torch.linalg.vector_norm(each)) for batch, each in gradients.items()}
        usual = median([norm for norm in norms.values() if norm < inf] or [0.0])
        return [batch for batch in range(assignment.n) if not norms.get(batch, inf) <= LONG * usual]

    return await node.compute(once_in_simulation, gathered, select_batches)


def _votes(own: Sequence[Tensor], primaries: Sequence[Tensor | None]) -> list[Tensor]:
    """Return a vote (32,) for each recomputed gradient.

    The vote is zeros if the gradient equals the primary's bit for bit, and otherwise its digest.
    """
    same = [each is not None and same_bits(mine, each) for mine, each in zip(own, primaries, strict=True)]
    return [_VOTE.new_zeros(DIGEST_BYTES) if equal else digest(mine) for mine, equal in zip(own, same, strict=True)]


def _settle_disputes(
    s: int, disputed: Sequence[int], first: Received, polled: Received, last: Received, malformed: frozenset[int]
) -> tuple[dict[int, Tensor], frozenset[int]]:
    """Return the gradients for which s + 1 workers voted, and the workers that voted otherwise.

    If the primary is faulty, one of the s arbiters is honest, so that the winning gradient itself has been sent.
    """
    gradients, faulty = dict[int, Tensor](), set(malformed)
    for batch in disputed:
        primary, contents = first.get(batch, {}), dict[bytes, Tensor]()
        votes = {rank: bytes(vote.tolist()) for rank, vote in polled.get(batch, {}).items()}
        for rank, gradient in (*primary.items(), *last.get(batch, {}).items()):
            same = any(same_bits(gradient, each) for each in primary.values())
            votes[rank] = _AGREES if same else tensor_digest(gradient)
            contents[votes[rank]] = gradient
        winner, count = max(Counter(votes.values()).items(), key=lambda each: each[1], default=(_AGREES, 0))
        if count <= s or winner not in contents:
            raise RunError(
                f"the gradient of batch {batch} has no majority: at most {count} of {len(votes)} workers agree, and"
                f" {s + 1} are needed",
                "a larger `s`; if no worker is Byzantine, the workers compute different bits: use the same number of"
                " threads and the same kind of processor on all",
            )
        gradients[batch] = contents[winner]
        faulty |= {rank for rank, vote in votes.items() if vote != winner}
    return gradients, frozenset(faulty)
