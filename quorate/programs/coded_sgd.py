"""Synchronous SGD under a redundancy code: several workers compute the same gradients, to correct wrong ones.

Every worker can read all data. The batches of a step are drawn by all workers from one stream. Each worker computes the
gradients of those that the code assigns to it, and sends one encoded result to all others. All workers decode all
results; there is no server. Under a code that votes, the workers send digests of 32 bytes first. Then each winning
result is sent once, in pieces, by the workers of the majority. Under `cyclic`, committees of 2s + 1 workers
each decode a slice of the results, and vote on it in the same way.

With at most `s` wrong results, in each group or in all, as the code counts, the parameters are those of a run without
Byzantine workers: to the bit under `repetition`. There is no equivocation: an all-gather delivers the same messages to
all workers, and Byzantine workers can change their own messages, but not those of others.

With `exclude`, faulty workers no longer take part. Each counts among the `s` as a crashed one. Its batches stay with
the other workers that compute them, so that the parameters stay the same. The number of further Byzantine workers that
the code withstands falls accordingly.

Source: Chen, Wang, Charles and Papailiopoulos, "DRACO: Byzantine-resilient distributed training via redundant
gradients", ICML 2018, algorithm 1, there with a server; the digests, the committees and the exclusion are ours.
"""

from __future__ import annotations

from math import nan
from typing import Any, Literal

import torch
from torch import Tensor

from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.registry import component_name as name_in_recipes
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.exchange import Exchange
from quorate.exchange.outlier_scores import verdict
from quorate.exchange.redundancy_codes import Code
from quorate.exchange.redundancy_codes.repetition import Repetition
from quorate.programs import ExchangeUse, Plan, Traits, with_plan, with_traits
from quorate.programs.redundancy._sliced_decoding import count_committees, decode_in_slices
from quorate.programs.redundancy.adversary import Forges, forged_results
from quorate.programs.redundancy.coded_exchange import (
    VotingCode,
    gather_and_decode,
    require_plain,
    shape_placeholder,
    vote_and_decode,
)
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training


def _plan(
    size: int, *, code: Code, exchange: Exchange | None = None, digests: bool = True, exclude: bool = False, **_: Any
) -> Plan:
    """Validate the exchange, and return a `Plan` that summarises the code's redundant work and messages."""
    held = len(code.batches(size, 0))
    if exchange is not None:
        robust = 'leave out [aggregator] and [[pre_aggregator]], or name = "detox" in [code]'
        require_plain(exchange, excludes=exclude, without="exclude = false in [program]", instead=robust)
    votes = digests and isinstance(code, VotingCode) and code.by_digest
    results = "every worker sends its result to all others"
    if votes:
        results = "digests of all, and one copy of each winning result"
    elif digests and count_committees(code, size) > 1:
        results = f"{count_committees(code, size)} committees each decode a slice; if they disagree, {results}"
    idle: dict[str, str] = {}
    if exchange is not None and exchange.adversary is None:
        idle["program.forges"] = "the recipe has no [attack]"
    return Plan(
        size,
        uses_point_to_point=True,
        needs_equal_machines=votes,
        summary=(
            (
                "code",
                f"{name_in_recipes(code)}: every worker computes {held} gradients per step, each batch is computed by"
                f" {held} workers",
            ),
            ("results", results),
            ("data", "every worker reads all of it, whatever the partition"),
            *([] if exchange is None else _outvoting_warning(code, exchange, size)),
        ),
        sends_gradients=True,
        recombines_gradients=True,
        joins_batches=True,
        ignores_shards=True,
        replaceable=False,
        exchange_use=ExchangeUse.FORGE,
        idle_settings=idle,
    )


def _outvoting_warning(code: Code, exchange: Exchange, size: int) -> list[tuple[str, str]]:
    """Return a summary line if a group has more Byzantine workers than the code withstands; else an empty list."""
    byzantine = exchange.adversary.byzantine(0, size) if exchange.adversary is not None else ()
    for group in code.groups(size) if isinstance(code, Repetition) else ():
        forging = [rank for rank in group if rank in byzantine]
        if len(forging) > code.s:
            return [
                ("attack", f"{len(forging)} Byzantine workers in one group, ranks {list(group)}, outvote s = {code.s}")
            ]
    return []


@with_traits(Traits(runs_in_loop=False))
@with_plan(_plan)
async def coded_sgd(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    code: Code,
    steps: int,
    batch: int | Literal["full"] = 32,
    digests: bool = True,
    exclude: bool = False,
    forges: Forges = "gradients",
    learning_rate: LearningRate = constant,
) -> Tensor:
    """Train for a number of steps.

    Args:
        code: the redundancy code.
        steps: the number of steps, at least 1.
        batch: samples per batch; there are as many batches as workers. "full": all batches together are all samples.
        digests: vote by digests, on the results or, under `cyclic`, on their decoded slices, and send each winner once;
            else every worker sends its result to all.
        exclude: exclude faulty workers from all later steps.
        forges: what Byzantine workers forge in a simulated attack. "gradients": each gradient, before encoding;
            "answer": the encoded result; "upload": the result that they send after an honest vote.
        learning_rate: factor of the optimizer's learning rate.

    Returns:
        The parameters (d,), equal on all workers to the bit.

    Raises:
        RunError: if more results are wrong than the code withstands, and this is detected.
    """
    size, adversary, replicas = node.size, exchange.adversary, training.replicated_batches
    update = optimizer.update(training.layout)
    initial = training.initial()
    held = code.batches(size, node.rank)
    emits = code.encode([torch.zeros_like(initial) for _ in held], size, node.rank)
    emits = shape_placeholder(emits, len(emits))
    no_faults = torch.zeros(size, dtype=torch.int64)
    start, shared, _ = node.restore({"parameters": initial, "optimizer": {}, "convictions": no_faults}, {})
    parameters, state = leaf(shared, "parameters"), branch(shared, "optimizer")
    fault_counts = leaf(shared, "convictions")
    for step in range(start, steps):
        at = StepContext(step, node.rank, size, training.rand)
        excluded = frozenset(fault_counts.nonzero().flatten().tolist()) if exclude else frozenset()
        batches = replicas.batches(step, size, batch)
        loss, result, upload = nan, None, None
        is_byzantine = adversary is not None and node.rank in adversary.byzantine(step, size)
        if node.rank not in excluded:
            coming = [
                node.compute(replicas.gradient, parameters, batches, number, samples=batches[number].size)
                for number in held
            ]
            computed = [await each for each in coming]
            loss = sum(value * batches[number].size for number, (value, _) in zip(held, computed, strict=True))
            loss /= sum(batches[number].size for number in held)
            if is_byzantine:
                result, upload = await node.compute(
                    forged_results, adversary, forges, code, replicas, parameters, batches, held, at
                )
            else:
                gradients = [gradient for _, gradient in computed]
                result = upload = await node.compute(code.encode, gradients, size, node.rank)
        decoded = None
        if digests and isinstance(code, VotingCode) and code.by_digest:
            decoded = await vote_and_decode(node, code, result, upload, emits, len(held), excluded)
        elif digests and count_committees(code, size) > 1:
            votes = not is_byzantine and node.rank not in excluded
            decoded = await decode_in_slices(node, code, upload, emits, initial, excluded, votes)
        if decoded is None:
            decoded = await gather_and_decode(node, code, upload, emits, initial, excluded)
        if node.rank == 0 and exchange.on_scores is not None:
            exchange.on_scores(verdict(at, excluded, decoded.faulty))
        fault_counts = fault_counts.clone()
        fault_counts[list(decoded.faulty)] += 1
        factor = learning_rate(step, size)
        parameters, state = await node.compute(update.at(step), parameters, decoded.mean, state, factor, donate=True)
        metrics = {"convicted": float(len(decoded.faulty)), "excluded": float(len(excluded))}
        saved: Tree = {"parameters": parameters, "optimizer": state, "convictions": fault_counts}
        node.commit(step + 1, loss, saved, {}, metrics)
    return parameters
