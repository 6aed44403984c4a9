"""Synchronous SGD under a redundancy code: several workers compute the same gradients, to correct wrong ones.

Every worker can read all data. The batches of a step are drawn by all workers from one stream. Each worker computes the
gradients of those that the code assigns to it, and sends one encoded result to all others. All workers decode all
results. Under a code that votes, the workers send digests of 32 bytes first. Then each winning result is sent once, in
pieces, by the workers of the majority. Under `cyclic`, committees of 2s + 1 workers each decode a slice of the results,
and vote on it in the same way.

With `server`, the last rank is a server that all workers trust, as in the paper. It gathers the workers' whole results,
decodes them, takes the step, and sends the new parameters to each worker.

With at most `s` wrong results, in each group or in all, as the code counts, the parameters are those of a run without
Byzantine workers: to the bit under `repetition`. There is no equivocation: an all-gather delivers the same messages to
all workers, and Byzantine workers can change their own messages, but not those of others.

With `exclude`, faulty workers no longer take part. Each counts among the `s` as a crashed one. Its batches stay with
the other workers that compute them, so that the parameters stay the same. The number of further Byzantine workers that
the code withstands falls accordingly.

Source: Chen, Wang, Charles and Papailiopoulos, "DRACO: Byzantine-resilient distributed training via redundant
gradients", ICML 2018, algorithm 1. The form without a server, and the exclusion, are ours.
"""

from __future__ import annotations

from math import nan
from typing import Annotated, Any, Literal

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.messages import Incompatible
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.registry import ADDED
from quorate.core.registry import component_name as name_in_recipes
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.adversary import Adversary
from quorate.exchange.exchange import Exchange
from quorate.exchange.outlier_scores import verdict
from quorate.exchange.redundancy_codes import Code
from quorate.exchange.redundancy_codes.repetition import Repetition
from quorate.programs import ExchangeUse, Plan, Traits, with_plan, with_traits
from quorate.programs.redundancy.adversary import Forges, forged_results
from quorate.programs.redundancy.coded_exchange import (
    VotingCode,
    gather_and_decode,
    require_plain,
    shape_placeholder,
    vote_and_decode,
)
from quorate.programs.redundancy.server import ask_server, receive_and_decode, send_to_workers
from quorate.programs.redundancy.sliced_decoding import count_committees, decode_in_slices
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

_SIZES_TRIED = 1000  # numbers of workers, in search of one for a hint


def _plan(
    size: int,
    *,
    code: Code,
    exchange: Exchange | None = None,
    digests: bool = True,
    exclude: bool = False,
    server: bool = False,
    **_: Any,
) -> Plan:
    """Validate the exchange, and return a `Plan` that summarises the code's redundant work and messages."""
    if server:
        size -= 1
        _require_workers_beside_server(code, size)
    held = len(code.batches(size, 0))
    if exchange is not None:
        robust = 'leave out [aggregator] and [[pre_aggregator]], or name = "detox" in [code]'
        require_plain(exchange, excludes=exclude, without="exclude = false in [program]", instead=robust)
    votes = (digests or server) and isinstance(code, VotingCode) and code.by_digest
    idle: dict[str, str] = {}
    results = "every worker sends its result to all others"
    if server:
        results = f"every worker sends its result to the server, rank {size}, which sends back the parameters"
        idle["program.digests"] = "the server gathers every worker's whole result"
    elif votes:
        results = "digests of all, and one copy of each winning result"
    elif digests and count_committees(code, size) > 1:
        results = f"{count_committees(code, size)} committees each decode a slice; if they disagree, {results}"
    if exchange is not None and exchange.adversary is None:
        idle["program.forges"] = "the recipe has no [attack]"
    return Plan(
        size,
        collective=not server,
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
            *([] if exchange is None else _describe_outvoting(code, exchange, size)),
        ),
        sends_gradients=True,
        recombines_gradients=True,
        joins_batches=True,
        ignores_shards=True,
        replaceable=False,
        exchange_use=ExchangeUse.FORGE,
        idle_settings=idle,
    )


def _require_workers_beside_server(code: Code, workers: int) -> None:
    """Raise if the code does not exist for the ranks beside the server, with a hint that counts the server."""
    problem = _find_problem(code, workers)
    if problem is None:
        return
    larger = range(workers + 1, workers + _SIZES_TRIED)
    fitting = next((each for each in larger if _find_problem(code, each) is None), None)
    hint = "server = false in [program]" if fitting is None else f"workers = {fitting + 1}"
    raise RecipeError(f"with server = true, one of the {workers + 1} ranks is the server: {problem}", hint)


def _find_problem(code: Code, workers: int) -> str | None:
    """Return why the code does not exist for a number of workers; None if it does."""
    if workers < 1:
        return "no worker is left"
    try:
        code.batches(workers, 0)
    except Incompatible as error:
        return error.problem
    return None


def _describe_outvoting(code: Code, exchange: Exchange, size: int) -> list[tuple[str, str]]:
    """Return a summary line if a group has more Byzantine workers than the code withstands; else an empty list."""
    adversary = exchange.adversary
    if adversary is None or not isinstance(code, Repetition):
        return []
    if adversary.resample_each_step and adversary.f > code.s:
        return [("attack", f"{adversary.f} Byzantine workers, drawn anew in each step, can outvote s = {code.s}")]
    byzantine = adversary.byzantine(adversary.start, size)
    for group in code.groups(size):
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
    server: Annotated[bool, ADDED] = False,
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
            "answer": the encoded result; "upload": the result that they send after an honest vote; "added": the
            encoded result, and they send the sum of the true and the forged one.
        learning_rate: factor of the optimizer's learning rate.
        server: the last rank is a server, which decodes all results and takes the steps. The code is that of the other
            ranks, and `digests` has no effect.

    Returns:
        The parameters (d,), equal on all workers to the bit.

    Raises:
        RunError: if more results are wrong than the code withstands, and this is detected.
    """
    size = node.size - 1 if server else node.size
    trains = node.rank < size
    takes_steps = not server or not trains
    update = optimizer.update(training.layout)
    initial = training.initial()
    held = code.batches(size, 0)
    emits = code.encode([torch.zeros_like(initial) for _ in held], size, 0)
    emits = shape_placeholder(emits, len(emits))
    no_faults = torch.zeros(size, dtype=torch.int64)
    start, shared, own = node.restore(*_divide_state(initial, {}, no_faults, server))
    parameters = leaf(shared, "parameters")
    state = branch(own if server else shared, "optimizer")
    fault_counts = leaf(shared, "convictions")
    adversary = exchange.adversary
    for step in range(start, steps):
        at = StepContext(step, node.rank, size, training.rand)
        excluded = frozenset(fault_counts.nonzero().flatten().tolist()) if exclude else frozenset()
        loss, result, upload = nan, None, None
        is_byzantine = adversary is not None and node.rank in adversary.byzantine(step, size)
        if trains and node.rank not in excluded:
            attack = adversary if is_byzantine else None
            loss, result, upload = await _compute_result(node, training, code, parameters, batch, at, attack, forges)
        if takes_steps:
            decoded = None
            if server:
                decoded = await receive_and_decode(node, code, emits, initial, excluded)
            elif digests and isinstance(code, VotingCode) and code.by_digest:
                decoded = await vote_and_decode(node, code, result, upload, emits, len(held), excluded)
            elif digests and count_committees(code, size) > 1:
                votes = not is_byzantine and node.rank not in excluded
                decoded = await decode_in_slices(node, code, upload, emits, initial, excluded, votes)
            if decoded is None:
                decoded = await gather_and_decode(node, code, upload, emits, initial, excluded)
            new_counts = fault_counts.clone()
            new_counts[list(decoded.faulty)] += 1
            factor = learning_rate(step, size)
            parameters, state = await node.compute(
                update.at(step), parameters, decoded.mean, state, factor, donate=True
            )
            if server:
                await send_to_workers(node, parameters, new_counts)
        else:
            parameters, new_counts = await ask_server(node, upload, emits, parameters, fault_counts)
        faulty = (new_counts - fault_counts).nonzero().flatten().tolist()
        fault_counts = new_counts
        if node.rank == 0 and exchange.on_scores is not None:
            exchange.on_scores(verdict(at, excluded, faulty))
        metrics = {"convicted": float(len(faulty)), "excluded": float(len(excluded))}
        node.commit(step + 1, loss, *_divide_state(parameters, state, fault_counts, server), metrics)
    return parameters


def _divide_state(parameters: Tensor, optimizer_state: Tree, fault_counts: Tensor, server: bool) -> tuple[Tree, Tree]:
    """Return a rank's shared and own state. If there is a server, only it holds the optimizer's state."""
    if server:
        return {"parameters": parameters, "convictions": fault_counts}, {"optimizer": optimizer_state}
    return {"parameters": parameters, "optimizer": optimizer_state, "convictions": fault_counts}, {}


async def _compute_result(
    node: Node,
    training: Training,
    code: Code,
    parameters: Tensor,
    batch: int | Literal["full"],
    at: StepContext,
    adversary: Adversary | None,
    forges: Forges,
) -> tuple[float, Tensor | None, Tensor | None]:
    """Return a worker's loss, the result that it votes for, and the one that it sends; see `forged_results`.

    Args:
        adversary: None if this worker is honest in this step.
    """
    replicas = training.replicated_batches
    held = code.batches(at.size, at.rank)
    batches = replicas.batches(at.step, at.size, batch)
    coming = [
        node.compute(replicas.gradient, parameters, batches, number, samples=batches[number].size) for number in held
    ]
    computed = [await each for each in coming]
    loss = sum(value * batches[number].size for number, (value, _) in zip(held, computed, strict=True))
    loss /= sum(batches[number].size for number in held)
    if adversary is not None:
        result, upload = await node.compute(
            forged_results, adversary, forges, code, replicas, parameters, batches, held, at
        )
        return loss, result, upload
    gradients = [gradient for _, gradient in computed]
    result = await node.compute(code.encode, gradients, at.size, at.rank)
    return loss, result, result
