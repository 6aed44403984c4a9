"""Synchronous data-parallel SGD: in every step, all workers average their gradients and take the same step.

With full batches and weights by number of samples, it is centralised gradient descent.

With `target_batch`, `auxiliary` and the collective `load_balanced`, it is DeDLOC.

Source: Chen et al., "Revisiting distributed synchronous SGD", 2016, section 2; Diskin et al., "Distributed deep
learning in open collaborations", NeurIPS 2021, section 3.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.registry import ADDED
from quorate.core.trees import branch, leaf
from quorate.exchange.codecs.common.properties import load_cpu_kernels
from quorate.exchange.exchange import Exchange
from quorate.programs import Messages, PlainStepSetup, Plan, Traits, with_model_check, with_plan, with_traits
from quorate.programs.common.load_balancing import LoadBalancer
from quorate.programs.common.whole_batch import WholeBatch
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training


def _plan(
    size: int,
    *,
    batch: int | Literal["full"] = 32,
    load_balancing: bool = False,
    target_batch: int = 0,
    auxiliary: int = 0,
    exchange: Exchange | None = None,
    **_: Any,
) -> Plan:
    """Return a `Plan` in which, by default, all `size` ranks train and update their parameters in place."""
    ranks = min(size, 2)
    plain_settings = {"load_balancing": False, "target_batch": 0, "auxiliary": 0}
    plain_step = PlainStepSetup(ranks, trainers=ranks, settings=plain_settings)
    plan = Plan(
        size,
        plain_step=plain_step,
        updates_in_place=True,
        sends_gradients=True,
        joins_batches=True,
        syncs_buffers_each_step=True,
        messages=Messages("gradient"),
    )
    if auxiliary:
        from quorate.programs.common.auxiliary import plan_auxiliary

        plan = plan_auxiliary(plan, auxiliary, exchange)
    if target_batch:
        from quorate.programs.common.target_batch import plan_target_batch

        plan = plan_target_batch(plan, target_batch, batch, load_balancing, exchange)
    return plan


def _require_enough_samples(training: Training, *, target_batch: int, **_: Any) -> None:
    """Refuse a target batch that the training data can't fill."""
    if target_batch and target_batch > training.samples:
        raise RecipeError(
            f"`target_batch` is {target_batch}, but there are only {training.samples} training samples",
            'a smaller `target_batch`; or leave it out, and set batch = "full"',
        )


@with_model_check(_require_enough_samples)
@with_traits(
    Traits(
        resumable_in_loop=True,
        accepts_sharded_model=True,
        works_in_place=True,
        equal_replicas=True,
    )
)
@with_plan(_plan)
async def synchronous_sgd(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    steps: int,
    batch: int | Literal["full"] = 32,
    learning_rate: LearningRate = constant,
    load_balancing: Annotated[bool, ADDED] = False,
    target_batch: Annotated[int, ADDED] = 0,
    auxiliary: Annotated[int, ADDED] = 0,
) -> Tensor:
    """Train for a number of steps.

    Args:
        steps: number of gradients that each worker computes, at least 1.
        batch: samples per worker and step; "full": all samples of the worker.
        learning_rate: factor of the optimizer's learning rate.
        load_balancing: faster workers get more samples of a step, as measured in the run; `batch` is their mean.
        target_batch: samples of a step, of all workers together. Each worker accumulates gradients of `batch` samples,
            drawn from all data, until they are reached. 0: each worker computes one gradient in a step.
        auxiliary: number of workers, the last ones, that compute no gradients and only sum the others'; it needs the
            collective `load_balanced`.

    Returns:
        The parameters (d,), bitwise equal on all workers that compute gradients.
    """
    trainers = node
    if auxiliary:
        from quorate.programs.common import auxiliary as auxiliary_peers

        exchange = await auxiliary_peers.connect(node, exchange, auxiliary)
        if node.rank >= node.size - auxiliary:
            return await auxiliary_peers.sum_gradients(node, training, exchange, steps)
        trainers = node.among(range(node.size - auxiliary))

    update = optimizer.update(training.layout)
    initial = training.initial()
    load_cpu_kernels(exchange.codec, initial)
    start, shared, own = node.restore({"parameters": initial, "optimizer": {}}, {"exchange": exchange.init(initial)})
    parameters = leaf(shared, "parameters")
    optimizer_state = branch(shared, "optimizer")
    codec_state = branch(own, "exchange")
    balancer = LoadBalancer(trainers, training, batch, load_balancing, shared, own)
    whole = WholeBatch(trainers, training, exchange, batch)
    del shared, own  # their tensors may be replaced

    for step in range(start, steps):
        context = StepContext(step, node.rank, node.size, training.rand)
        if target_batch:
            from quorate.programs.common.target_batch import accumulate

            loss, gradient = await accumulate(trainers, training, parameters, step, target_batch, int(batch))
            weights = None
        else:
            samples = balancer.batch(step)
            samples = await whole.join(parameters, samples, balancer.weights, balancer.sizes)
            if training.script is not None:  # whose backward pass can begin the exchange
                training.script.announce_exchange(exchange, codec_state, context)
            balancer.begin_step()
            loss, gradient = await node.compute(training.gradient, parameters, samples, samples=samples.size)
            balancer.end_step()
            loss = whole.scale_loss(loss, samples, balancer.sizes)
            weights = balancer.weights  # a script's are known only after its backward pass
        if auxiliary:
            weights = auxiliary_peers.pad_weights(weights, trainers.size, auxiliary)

        aggregate, codec_state = await exchange(node, gradient, codec_state, context, weights)
        del gradient  # it is as large as the model, like the aggregate

        factor = learning_rate(step, trainers.size)
        parameters, optimizer_state = await node.compute(
            update.at(step), parameters, aggregate, optimizer_state, factor, donate=True
        )
        del aggregate

        if balancer.due():
            await balancer.balance(step + 1)
        node.commit(
            step + 1,
            loss,
            {"parameters": parameters, "optimizer": optimizer_state, **balancer.shared_state()},
            {"exchange": codec_state, **balancer.own_state()},
        )
    return parameters
