"""Local SGD whose workers check one another: the local steps of a period are recomputed by other workers.

Every worker starts a period from the averaged parameters, with a new optimizer. So its result follows from what all
workers know: the average, its samples and their order. It sends the change of its parameters to all others. Only then
each worker may request a check, at random, which no other can predict. In a check, s workers do the same local steps.
Where one of them disagrees, s more do, and the majority wins. Faulty workers are excluded: their result is replaced by
the correct one, and others do their periods from then on.

Every worker can read all data: this is for the data of a single owner on untrusted machines.

Sources: local SGD: Stich, "Local SGD converges fast and communicates little", ICLR 2019, algorithm 1; random checks:
Gupta and Vaidya, "Randomized reactive redundancy for Byzantine fault-tolerance in parallelized learning",
arXiv:1912.09528, 2019, there of single gradients.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from math import nan
from typing import Annotated, Any, Literal

from pydantic import Field
from torch import Tensor

from quorate.attacks import AdversaryView
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.adversary import Adversary
from quorate.exchange.exchange import Exchange
from quorate.programs import ExchangeUse, Plan, Traits, with_ending, with_plan, with_traits
from quorate.programs.common.schedulers import align_scheduler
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
from quorate.training.optimizer import Optimizer, Update
from quorate.training.training import Training


def _plan(
    size: int, *, s: int = 1, check: float = 0.1, tau: int = 8, exchange: Exchange | None = None, **_: Any
) -> Plan:
    """Require an honest majority, and return a `Plan` that needs exact recomputation on equal machines."""
    require_honest_majority(size, s, exchange)
    when = "after every period" if check == 1 else f"with probability {check:g} per period"
    return Plan(
        size,
        uses_point_to_point=True,
        exact=True,
        needs_equal_machines=True,
        summary=(
            ("checks", f"{s} more workers recompute periods of {tau} steps {when}, and {s} more if they disagree"),
            ("data", "every worker can read all of it"),
        ),
        sends_gradients=False,
        replaceable=False,
        exchange_use=ExchangeUse.FORGE,
    )


async def _average(
    node: Node, training: Training, exchange: Exchange, step: int, shared: Tree, own: Tree, *, tau: int
) -> Tensor:
    """Return the averaged parameters (d,) after a step, including the unchecked steps of an incomplete period."""
    average = leaf(shared, "parameters")
    if step % tau == 0:
        return average
    share = 1 / node.size if training.weights is None else training.weights[node.rank]
    return average + await node.all_reduce(leaf(own, "local") - average, share)


@with_traits(Traits(runs_in_loop=False))
@with_plan(_plan)
@with_ending(_average)
async def audited_local_sgd(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    steps: int,
    tau: Annotated[int, Field(ge=1)] = 8,
    s: Annotated[int, Field(ge=0)] = 1,
    check: Probability = 0.1,
    batch: int | Literal["full"] = 32,
    learning_rate: LearningRate = constant,
) -> Tensor:
    """Train for a number of local steps; the parameters are averaged after each period, and after the last step.

    Args:
        optimizer: the workers' optimizer; its state is reset in each period.
        steps: the number of gradients that each worker computes, at least 1, without those for checks.
        tau: steps per period.
        s: the number of workers that may be Byzantine or crash; less than half.
        check: the probability that at least one honest worker requests a check of a period, in (0, 1]; 1: every period
            is checked.
        batch: samples per worker and step; "full" is all that the worker has.
        learning_rate: factor of the optimizer's learning rate.

    Returns:
        The averaged parameters (d,), equal on all workers to the bit.

    Raises:
        RunError: if more than s workers send wrong results or none, and this is detected.
    """
    size, update, initial = node.size, optimizer.update(training.layout), training.initial()
    stream, weights = check_stream(node, training, exchange), training.weights or [1 / size] * size
    start, shared, own = node.restore(
        {"parameters": initial, "convictions": no_faults(size)}, {"local": initial, "optimizer": {}}
    )
    average, fault_counts = leaf(shared, "parameters"), leaf(shared, "convictions")
    local, state = leaf(own, "local"), branch(own, "optimizer")
    for step in range(start, steps):
        if step % tau == 0:
            local = average.clone()
            state = align_scheduler(training, update, {}, step)
        at, loss, metrics = StepContext(step, node.rank, size, training.rand), nan, None
        periods = assign_batches(size, fault_counts, s).batches(node.rank, PRIMARY, range(size))
        if periods:  # the first of the workers whose periods this one does; an excluded worker does none
            samples = _period_batch(training, exchange, at, periods[0], step, batch)
            loss, gradient = await node.compute(training.gradient, local, samples, samples=samples.size)
            factor = learning_rate(step, size)
            local, state = await node.compute(update.at(step), local, gradient, state, factor, donate=True)
        if (step + 1) % tau == 0 or step + 1 == steps:
            period = range(step - step % tau, step + 1)
            recompute = partial(_run_period, training, update, average, period, learning_rate, batch)
            known = {periods[0]: local - average} if periods else {}
            samples_of = partial(_count_period_samples, training, period, batch)
            compute = partial(_changes_to_send, node, recompute, samples_of, exchange, at, known)
            checked = await checked_round(node, exchange, at, fault_counts, s, check, stream, compute, initial)
            fault_counts, metrics = checked.fault_counts, checked.metrics(size)
            average = await node.compute(_apply_changes, average, checked.agreed.gradients, weights)
        saved: Tree = {"local": local, "optimizer": state}
        node.commit(step + 1, loss, {"parameters": average, "convictions": fault_counts}, saved, metrics)
    return average


def _is_byzantine(adversary: Adversary | None, at: StepContext) -> bool:
    """Return whether the simulated adversary controls the context's rank at the context's step."""
    return adversary is not None and at.rank in adversary.byzantine(at.step, at.size)


def _period_batch(
    training: Training, exchange: Exchange, at: StepContext, worker: int, step: int, size: int | Literal["full"]
) -> Batch:
    """Return `worker`'s batch for a step; it may be poisoned only if that is this worker and it is Byzantine."""
    own = worker == at.rank and _is_byzantine(exchange.adversary, at)
    return (training.batch if own else training.original_batch)(worker, step, size)


async def _changes_to_send(
    node: Node,
    recompute: Callable[[int], Tensor],
    samples_of: Callable[[int], int],
    exchange: Exchange,
    at: StepContext,
    known: dict[int, Tensor],
    workers: Sequence[int],
) -> list[Tensor] | None:
    """Return the parameter changes (d,) that this worker sends for the given workers' periods.

    The result is None if it sends nothing.

    Args:
        recompute: function that runs a worker's period and returns its parameter change.
        samples_of: function that returns the number of samples in a worker's period.
        known: the changes that are computed already, by worker.
    """
    for worker in workers:
        if worker not in known:
            known[worker] = await node.compute(recompute, worker, samples=samples_of(worker))
    changes, adversary = [known[worker] for worker in workers], exchange.adversary
    if not changes or adversary is None or not _is_byzantine(adversary, at) or not adversary.forges:
        return changes
    forged = [await node.compute(_forge_change, adversary, change, at) for change in changes]
    return None if any(each is None for each in forged) else [each for each in forged if each is not None]


def _forge_change(adversary: Adversary, change: Tensor, at: StepContext) -> Tensor | None:
    """Forge a parameter change with the adversary's attack; None if the attack sends nothing."""
    view = AdversaryView(change, change.unsqueeze(0), adversary.byzantine(at.step, at.size), at)
    forged: Tensor | None = adversary.attack.forge(view)
    return forged


def _count_period_samples(training: Training, period: range, batch: int | Literal["full"], worker: int) -> int:
    """Return the total size of a worker's batches over the steps of a period."""
    return sum(training.original_batch(worker, step, batch).size for step in period)


def _run_period(
    training: Training,
    update: Update,
    average: Tensor,
    period: range,
    learning_rate: LearningRate,
    batch: int | Literal["full"],
    worker: int,
) -> Tensor:
    """Run a worker's local steps of a period, and return its parameter change (d,), bit for bit as an honest worker."""
    local = average.clone()
    state = align_scheduler(training, update, {}, period.start)
    for step in period:
        _, gradient = training.gradient(local, training.original_batch(worker, step, batch))
        local, state = update.at(step)(local, gradient, state, learning_rate(step, training.size))
    return local - average


def _apply_changes(average: Tensor, changes: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
    """Return the previous average plus the weighted sum of the workers' parameter changes."""
    total = average.clone()
    for change, weight in zip(changes, weights, strict=True):
        total.add_(change, alpha=weight)
    return total
