"""Synchronous data-parallel SGD: in every step, all workers average their gradients and take the same step.

With full batches and weights by number of samples, it is centralised gradient descent.

Source: Chen et al., "Revisiting distributed synchronous SGD", 2016, section 2.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

from torch import Tensor

from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.registry import ADDED
from quorate.core.trees import branch, leaf
from quorate.exchange.codecs._properties import load_cpu_kernels
from quorate.exchange.exchange import Exchange
from quorate.programs import Messages, PlainStepSetup, Plan, Traits, with_plan, with_traits
from quorate.programs._load_balancing import LoadBalancer
from quorate.programs._whole_batch import WholeBatch
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training


def _plan(size: int, **_: Any) -> Plan:
    """Return a `Plan` in which all `size` ranks train and update their parameters in place."""
    ranks = min(size, 2)
    plain_step = PlainStepSetup(ranks, trainers=ranks, settings={"load_balancing": False})
    return Plan(
        size,
        plain_step=plain_step,
        updates_in_place=True,
        sends_gradients=True,
        joins_batches=True,
        syncs_buffers_each_step=True,
        messages=Messages("gradient"),
    )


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
) -> Tensor:
    """Train for a number of steps.

    Args:
        steps: number of gradients that each worker computes, at least 1.
        batch: samples per worker and step; "full": all samples of the worker.
        learning_rate: factor of the optimizer's learning rate.
        load_balancing: faster workers get more samples of a step, as measured in the run; `batch` is their mean.

    Returns:
        The parameters (d,), bitwise equal on all workers.
    """
    update = optimizer.update(training.layout)
    initial = training.initial()
    load_cpu_kernels(exchange.codec, initial)
    start, shared, own = node.restore({"parameters": initial, "optimizer": {}}, {"exchange": exchange.init(initial)})
    parameters = leaf(shared, "parameters")
    optimizer_state = branch(shared, "optimizer")
    codec_state = branch(own, "exchange")
    balancer = LoadBalancer(node, training, batch, load_balancing, shared, own)
    whole = WholeBatch(node, training, exchange, batch)
    del shared, own  # their tensors may be replaced

    for step in range(start, steps):
        samples = balancer.batch(step)
        samples = await whole.join(parameters, samples, balancer.weights, balancer.sizes)
        context = StepContext(step, node.rank, node.size, training.rand)
        if training.script is not None:  # whose backward pass can begin the exchange
            training.script.announce_exchange(exchange, codec_state, context)
        balancer.begin_step()
        loss, gradient = await node.compute(training.gradient, parameters, samples, samples=samples.size)
        balancer.end_step()
        loss = whole.scale_loss(loss, samples, balancer.sizes)

        aggregate, codec_state = await exchange(node, gradient, codec_state, context, balancer.weights)
        del gradient  # it is as large as the model, like the aggregate

        factor = learning_rate(step, node.size)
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
