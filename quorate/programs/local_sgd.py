"""Local SGD: each worker trains on its own, and all average their parameters at the end of each period.

With a lossy codec, workers average the change of their parameters since the last synchronisation, when all held bitwise
equal parameters. With `overlap`, the average is exchanged while workers continue training.

Sources: Stich, "Local SGD converges fast and communicates little", ICLR 2019, algorithm 1; Basu, Data, Karakus and
Diggavi, "Qsparse-local-SGD: distributed SGD with quantization, sparsification, and local computations", NeurIPS 2019,
algorithm 1, where the codec is in `error_feedback`.
"""

from __future__ import annotations

from functools import partial
from typing import Annotated, Literal

from torch import Tensor

from quorate.core._flat_views import get_template, move_state, read_slice
from quorate.core.errors import RecipeError
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.registry import ADDED
from quorate.core.trees import Tree, branch, leaf, map_tree
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange, Weights
from quorate.programs import Messages, Plan, Traits, with_ending, with_plan, with_traits
from quorate.programs._delayed_average import DelayedAverage, initial_average_state, require_valid_overlap
from quorate.programs._deltas import is_lossless
from quorate.programs._load_balancing import LoadBalancer, weights_at
from quorate.programs._sync_statistics import LocalStepTimer, measure_sync_statistics
from quorate.programs._transfer import Transfer, assign, choose_state_device, make_buckets
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods import Period, Statistics, stateful
from quorate.training.training import Training


def _plan(size: int, *, period: Period, overlap: int = 0, exchange: Exchange | None = None, **_: object) -> Plan:
    """Validate `overlap` against the period, and return a `Plan` in which all ranks train."""
    require_valid_overlap(overlap)
    if overlap and stateful(period).needs:
        raise RecipeError(
            "`overlap` needs a fixed period, not an adaptive one", 'overlap = 0, or [period] name = "every"'
        )
    idle: dict[str, str] = {}
    if not overlap and exchange is not None and isinstance(exchange.codec, Identity):
        idle["program.offload"] = "there is neither a codec nor `overlap`"
    return Plan(size, sends_gradients=False, messages=Messages("parameters", local=True), idle_settings=idle)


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
    parameters = leaf(own, "parameters")
    transfer = Transfer(make_buckets(node, exchange, parameters), branch(own, "exchange"))
    if "average" not in shared:
        return await _replace_by_mean(node, training, transfer, parameters, step, weights)
    average = DelayedAverage(node, training, transfer, 0, leaf(shared, "average").device, shared, own)
    average.start(parameters, step, weights)
    return await average.apply_if_due(parameters, step, now=True)


async def _replace_by_mean(
    node: Node, training: Training, transfer: Transfer, parameters: Tensor, done: int, weights: Weights
) -> Tensor:
    """Return the mean (d,) of the workers' parameters, which are donated."""
    context = StepContext(done - 1, node.rank, node.size, training.rand)
    transfer.start(partial(read_slice, parameters), context, weights)
    async for place, mean in transfer:
        parameters = await assign(node, parameters, place, mean)
    return parameters


@with_traits(
    Traits(
        resumable_in_loop=True,
        accepts_sharded_model=True,
        works_in_place=True,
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
    offload: Annotated[bool, ADDED] = False,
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
        offload: keep the last average and the codec's residuals in host memory, not on the GPU.

    Returns:
        The averaged parameters (d,), bitwise equal on all workers.
    """
    update = optimizer.update(training.layout)
    period = stateful(period)
    initial = training.initial()
    device = choose_state_device(initial, offload)
    is_timed = "control" in period.needs
    sends_changes = overlap > 0 or not is_lossless(exchange.codec, len(initial))

    shared: Tree = {"period": period.init()}
    own: Tree = {"parameters": initial, "optimizer": {}, "exchange": exchange.init(get_template(initial, device))}
    if sends_changes:
        shared = {**shared, **initial_average_state(initial, overlap)}
    if is_timed:
        own = {**own, "watch": LocalStepTimer().state()}
    start, shared, own = node.restore(shared, own)

    parameters = leaf(own, "parameters")
    optimizer_state = branch(own, "optimizer")
    transfer = Transfer(make_buckets(node, exchange, parameters), move_state(branch(own, "exchange"), device))
    average = None
    if sends_changes:
        average = DelayedAverage(node, training, transfer, overlap, device, shared, own)
    period_state: Tree = map_tree(Tensor.cpu, branch(shared, "period"))
    timer = LocalStepTimer.from_state(branch(own, "watch"))
    balancer = LoadBalancer(node, training, batch, load_balancing, shared, own)
    del shared, own  # their tensors may be replaced

    for step in range(start, steps):
        if period.over(period_state):
            break
        done = step + 1
        began = node.now()
        factor = learning_rate(step, node.size)
        samples = balancer.batch(step)
        loss, gradient = await node.compute(training.gradient, parameters, samples, samples=samples.size)
        parameters, optimizer_state = await node.compute(
            update.at(step), parameters, gradient, optimizer_state, factor, donate=True
        )
        del gradient  # it is as large as the model
        seconds = node.now() - began
        timer.add_step(seconds)
        balancer.add_step(seconds)

        synchronises = done == steps or period.due(period_state, done)
        if average is not None:
            parameters = await average.apply_if_due(parameters, done, synchronises)
        if synchronises:
            began = node.now()
            weights = balancer.weights
            local = parameters.clone() if period.needs else None
            if average is None:
                parameters = await _replace_by_mean(node, training, transfer, parameters, done, weights)
            else:
                if overlap and balancer.due():  # while no collective is in progress
                    await balancer.balance(done)
                average.start(parameters, done, weights)
                parameters = await average.apply_if_due(parameters, done, done == steps)
            timer.seconds += node.now() - began
            if local is not None:
                known = Statistics(done, steps, optimizer.lr * factor)
                size = exchange.message_bytes(parameters)
                measured = await measure_sync_statistics(
                    node, training, period.needs, local, parameters, balancer.batch(done), timer, known, size, weights
                )
                period_state = period.next(period_state, measured)
            del local
            if not overlap and balancer.due():
                await balancer.balance(done)

        if average is not None and (node.should_checkpoint(done) or node.evaluates(done)):
            await average.wait_for_average()  # an evaluation averages parameters, too
        node.commit(
            done,
            loss,
            {
                "period": period_state,
                **({} if average is None else average.shared_state()),
                **balancer.shared_state(),
            },
            {
                "parameters": parameters,
                "optimizer": optimizer_state,
                "exchange": transfer.state,
                **({} if average is None else average.own_state()),
                **({"watch": timer.state()} if is_timed else {}),
                **balancer.own_state(),
            },
            period.metrics(period_state) or None,
        )
    return parameters
