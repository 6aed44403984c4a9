"""Local SGD: each worker trains on its own, and all average their parameters at the end of each period.

With a lossy codec, workers average the change of their parameters since the last synchronisation, when all held bitwise
equal parameters. With `overlap`, the average is exchanged while workers continue training.

Sources: Stich, "Local SGD converges fast and communicates little", ICLR 2019, algorithm 1; Basu, Data, Karakus and
Diggavi, "Qsparse-local-SGD: distributed SGD with quantization, sparsification, and local computations", NeurIPS 2019,
algorithm 1, where the codec is in `error_feedback`.
"""

from __future__ import annotations

from typing import Annotated, Literal

from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.registry import ADDED
from quorate.core.trees import Tree, branch, leaf, map_tree
from quorate.exchange.exchange import Exchange
from quorate.programs import Messages, Plan, Traits, with_ending, with_plan, with_traits
from quorate.programs._delayed_average import DelayedAverage, initial_average_state, require_valid_overlap
from quorate.programs._deltas import is_lossless
from quorate.programs._load_balancing import LoadBalancer, weights_at
from quorate.programs._sync_statistics import LocalStepTimer, measure_sync_statistics
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods import Period, Statistics, stateful
from quorate.training.training import Training


def _plan(size: int, *, period: Period, overlap: int = 0, **_: object) -> Plan:
    """Validate `overlap` against the period, and return a `Plan` in which all ranks train."""
    require_valid_overlap(overlap)
    if overlap and stateful(period).needs:
        raise RecipeError(
            "`overlap` needs a fixed period, not an adaptive one", 'overlap = 0, or [period] name = "every"'
        )
    return Plan(size, sends_gradients=False, messages=Messages("parameters", local=True))


async def _average(
    node: Node,
    training: Training,
    exchange: Exchange,
    step: int,
    shared: Tree,
    own: Tree,
    *,
    batch: int | Literal["full"],
) -> Tensor:
    """Return the average (d,) of the workers' parameters, after a step without a synchronisation."""
    weights = weights_at(training, shared, batch, node.size)
    parameters, codec_state = leaf(own, "parameters"), branch(own, "exchange")
    context = StepContext(step - 1, node.rank, node.size, training.rand)
    if "average" not in shared:
        return (await exchange(node, parameters.clone(), codec_state, context, weights))[0]
    average = leaf(shared, "average")
    return average + (await exchange(node, parameters - average, codec_state, context, weights))[0]


@with_traits(
    Traits(
        resumable_in_loop=True,
        accepts_sharded_model=True,
        predictable_writes=True,
        reads_initial_once=True,
        steps_locally=True,
    )
)
@with_plan(_plan)
@with_ending(_average)
async def local_sgd(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    period: Period,
    steps: int,
    batch: int | Literal["full"] = 32,
    learning_rate: LearningRate = constant,
    load_balancing: Annotated[bool, ADDED] = False,
    overlap: Annotated[int, ADDED] = 0,
) -> Tensor:
    """Train for a number of local steps; the optimizer's state stays local.

    Args:
        period: after which steps to average; an adaptive period measures what it needs at every synchronisation.
        steps: number of gradients that each worker computes, at least 1; the parameters are also averaged after the
            last step.
        batch: samples per worker and step; "full": all samples of the worker.
        learning_rate: factor of the optimizer's learning rate.
        load_balancing: faster workers get more samples of a step, as measured in the run; `batch` is their mean.
        overlap: number of local steps taken while an average is being exchanged, at most a period; a worker then adds
            its progress since. 0: wait for the average.

    Returns:
        The averaged parameters (d,), bitwise equal on all workers.
    """
    update, period, initial = optimizer.update(training.layout), stateful(period), training.initial()
    timed, lossy = "control" in period.needs, not is_lossless(exchange.codec, len(initial))
    start, shared, own = node.restore(
        {"period": period.init(), **(initial_average_state(initial, overlap) if lossy or overlap else {})},
        {
            "parameters": initial,
            "optimizer": {},
            "exchange": exchange.init(initial),
            **({"watch": LocalStepTimer().state()} if timed else {}),
        },
    )
    parameters, optimizer_state, codec_state = (
        leaf(own, "parameters"),
        branch(own, "optimizer"),
        branch(own, "exchange"),
    )
    average = DelayedAverage(node, training, exchange, overlap, shared, own) if lossy or overlap else None
    period_state: Tree = map_tree(Tensor.cpu, branch(shared, "period"))
    timer = LocalStepTimer.from_state(branch(own, "watch"))
    balancer = LoadBalancer(node, training, batch, load_balancing, shared, own)
    for step in range(start, steps):
        last = step + 1 == steps
        if period.over(period_state):
            break
        began, factor = node.now(), learning_rate(step, node.size)
        samples = balancer.batch(step)
        loss, gradient = await node.compute(training.gradient, parameters, samples, samples=samples.size)
        parameters, optimizer_state = await node.compute(
            update.at(step), parameters, gradient, optimizer_state, factor, donate=True
        )
        timer.add_step(node.now() - began)
        balancer.add_step(node.now() - began)
        synchronises = last or period.due(period_state, step + 1)
        if average is not None:
            parameters = await average.apply_if_due(parameters, step + 1, synchronises)
        if synchronises:
            local, began, weights = parameters, node.now(), balancer.weights
            if average is None:
                context = StepContext(step, node.rank, node.size, training.rand)
                parameters, codec_state = await exchange(node, local.clone(), codec_state, context, weights)
            else:
                if overlap and balancer.due():  # while no collective is in progress
                    await balancer.balance(step + 1)
                average.start(parameters, step + 1, weights)
                parameters = await average.apply_if_due(parameters, step + 1, last)
            timer.seconds += node.now() - began
            if period.needs:
                known = Statistics(step + 1, steps, optimizer.lr * factor)
                samples, size = balancer.batch(step + 1), exchange.message_bytes(parameters)
                measured = await measure_sync_statistics(
                    node, training, period.needs, local, parameters, samples, timer, known, size, weights
                )
                period_state = period.next(period_state, measured)
            if not overlap and balancer.due():
                await balancer.balance(step + 1)
        if average is not None and (node.should_checkpoint(step + 1) or node.evaluates(step + 1)):
            await average.wait_for_average()  # an evaluation averages parameters, too
        node.commit(
            step + 1,
            loss,
            {
                "period": period_state,
                **({} if average is None else average.shared_state()),
                **balancer.shared_state(),
            },
            {
                "parameters": parameters,
                "optimizer": optimizer_state,
                **({"exchange": codec_state} if average is None else average.own_state()),
                **({"watch": timer.state()} if timed else {}),
                **balancer.own_state(),
            },
            period.metrics(period_state) or None,
        )
    return parameters
