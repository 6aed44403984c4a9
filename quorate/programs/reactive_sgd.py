"""Synchronous SGD with reactive redundancy: gradients are computed once, and again only to check them.

Every worker can read all data. It computes the gradient of one batch, and sends it to all others. In a checked step, s
other workers compute each gradient as well. Where one of them disagrees, s more compute it, and the majority of 2s + 1
wins. Workers whose gradient is wrong are excluded from then on, and the number of checkers falls accordingly. After a
checked step, the parameters have the bits of a step without Byzantine workers: with `check = 1`, the whole run has.

With a smaller `check`, a forged gradient takes effect until it is detected, after 1 / check steps on average. A
gradient that is not finite, or more than ten times as long as the median, is always checked. When all workers have sent
their gradients, each may request a check, at random. Byzantine workers can't predict it, and can only add checks. In a
simulated [attack] the requests follow from the seed, so that the run is reproducible.

Source: Gupta and Vaidya, "Randomized reactive redundancy for Byzantine fault-tolerance in parallelized learning",
arXiv:1912.09528, 2019, the deterministic and the randomised scheme; there a server checks, and draws at random.
Requests by workers, votes by digests, and the check of long gradients are ours. Honest workers must compute the same
bits, see `quorate.exchange.redundancy_codes.repetition`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from math import nan
from typing import Annotated, Any, Literal

from pydantic import Field
from torch import Tensor

from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.adversary import Adversary
from quorate.exchange.exchange import Exchange
from quorate.programs import ExchangeUse, Plan, Traits, with_plan, with_traits
from quorate.programs.redundancy.adversary import forged_gradients
from quorate.programs.redundancy.reactive_exchange import (
    PRIMARY,
    Probability,
    assign_batches,
    check_stream,
    checked_round,
    no_faults,
    require_honest_majority,
)
from quorate.training.gradient import Batch
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.replicated_batches import ReplicatedBatches
from quorate.training.training import Training


def _plan(size: int, *, s: int = 1, check: float = 1.0, exchange: Exchange | None = None, **_: Any) -> Plan:
    """Require an honest majority, and return a `Plan` that needs equal machines to check gradients."""
    require_honest_majority(size, s, exchange)
    when = "in every step" if check == 1 else f"with probability {check:g} per step"
    return Plan(
        size,
        uses_point_to_point=True,
        needs_equal_machines=True,
        summary=(
            ("gradients", f"each is computed once; {s} more workers check it {when}, and {s} more if they disagree"),
            ("data", "every worker reads all of it, whatever the partition"),
        ),
        sends_gradients=True,
        joins_batches=True,
        ignores_shards=True,
        replaceable=False,
        exchange_use=ExchangeUse.FORGE,
    )


@with_traits(Traits(runs_in_loop=False))
@with_plan(_plan)
async def reactive_sgd(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    steps: int,
    s: Annotated[int, Field(ge=0)] = 1,
    check: Probability = 1.0,
    batch: int | Literal["full"] = 32,
    learning_rate: LearningRate = constant,
) -> Tensor:
    """Train for a number of steps.

    Args:
        steps: the number of steps, at least 1.
        s: the number of workers that may be Byzantine or crash; less than half.
        check: the probability that at least one honest worker requests a check of a step, in (0, 1]; 1: every step is
            checked.
        batch: samples per batch; there are as many batches as workers. "full": all batches together are all samples.
        learning_rate: factor of the optimizer's learning rate.

    Returns:
        The parameters (d,), equal on all workers to the bit.

    Raises:
        RunError: if more than s workers send wrong gradients or none, and this is detected; or if the mean of the
            gradients is not finite.
    """
    size, adversary, replicas = node.size, exchange.adversary, training.replicated_batches
    update = optimizer.update(training.layout)
    initial = training.initial()
    stream = check_stream(node, training, exchange)
    start, shared, _ = node.restore({"parameters": initial, "optimizer": {}, "convictions": no_faults(size)}, {})
    parameters, state = leaf(shared, "parameters"), branch(shared, "optimizer")
    fault_counts = leaf(shared, "convictions")
    for step in range(start, steps):
        at = StepContext(step, node.rank, size, training.rand)
        own = assign_batches(size, fault_counts, s).batches(node.rank, PRIMARY, range(size))
        batches = replicas.batches(step, size, batch)
        compute = partial(_gradients_to_send, node, replicas, adversary, parameters, batches, at)
        checked = await checked_round(node, exchange, at, fault_counts, s, check, stream, compute, initial)
        fault_counts = checked.fault_counts
        loss = await node.compute(_loss, replicas, parameters, batches, own)
        mean = await node.compute(replicas.mean, checked.agreed.gradients)
        factor = learning_rate(step, size)
        parameters, state = await node.compute(update.at(step), parameters, mean, state, factor, donate=True)
        saved: Tree = {"parameters": parameters, "optimizer": state, "convictions": fault_counts}
        node.commit(step + 1, loss, saved, {}, checked.metrics(size))
    return parameters


async def _gradients_to_send(
    node: Node,
    replicas: ReplicatedBatches,
    adversary: Adversary | None,
    parameters: Tensor,
    batches: Sequence[Batch],
    at: StepContext,
    held: Sequence[int],
) -> list[Tensor] | None:
    """Return the gradients (d,) that this worker sends for the `held` batches; None if it sends nothing.

    They are forged if the worker is Byzantine.
    """
    coming = [node.compute(replicas.gradient, parameters, batches, each, samples=batches[each].size) for each in held]
    gradients = [(await each)[1] for each in coming]
    if held and adversary is not None and node.rank in adversary.byzantine(at.step, at.size):
        return await node.compute(forged_gradients, adversary, replicas, parameters, batches, held, at)
    return gradients


def _loss(replicas: ReplicatedBatches, parameters: Tensor, batches: Sequence[Batch], held: Sequence[int]) -> float:
    """Return the mean loss of a worker's batches, whose gradients are computed already; NaN if it has none."""
    losses = [replicas.gradient(parameters, batches, each)[0] * batches[each].size for each in held]
    return sum(losses) / sum(batches[each].size for each in held) if held else nan
