"""Downpour SGD: workers train locally for a period, add the change to a common center, and continue from there.

It is fully asynchronous: the center accumulates the changes of all workers in the order in which they arrive. The
compression error of a lossy codec is lost without `error_feedback`; the center itself is sent uncompressed.

Source: Dean et al., "Large scale distributed deep networks", NeurIPS 2012, algorithm 1, with n_fetch = n_push, as in
Zhang, Choromanska and LeCun, "Deep learning with elastic averaging SGD", NeurIPS 2015, algorithm 3.
"""

from __future__ import annotations

from typing import Any, Literal

from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.exchange import Exchange
from quorate.programs import ExchangeUse, Plan, Traits, with_plan, with_traits
from quorate.programs.common.barrier import HOST, Barrier, is_barrier, wait_for_all
from quorate.programs.common.deltas import require_single_message
from quorate.programs.parameter_servers.center_variable import CenterVariable, exchange_with_center
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods import Period, stateful
from quorate.training.training import Training


def _plan(size: int, *, period: Period, barrier: int = 100, exchange: Exchange | None = None, **_: Any) -> Plan:
    """Validate period and exchange; return an asynchronous `Plan` in which rank 0 holds the center."""
    if stateful(period).needs:
        raise RecipeError(
            "`downpour` can't use an adaptive period, which measures when all workers average: it never averages over"
            " all workers",
            'name = "every"',
        )
    if exchange is not None:
        require_single_message("downpour", exchange, "local_sgd")
    return Plan(
        size,
        may_leave=frozenset(range(1, size)),
        collective=False,
        uses_point_to_point=True,
        nondeterministic=True,
        barrier=barrier,
        summary=(("center", "held by rank 0, updated by one worker at a time"),),
        sends_gradients=False,
        exchange_use=ExchangeUse.ENCODE,
    )


@with_traits(Traits(runs_in_loop=False))
@with_plan(_plan)
async def downpour(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    period: Period,
    steps: int,
    batch: int | Literal["full"] = 32,
    learning_rate: LearningRate = constant,
    barrier: Barrier = 100,
) -> Tensor:
    """Train for a number of local steps.

    Args:
        period: after which steps a worker synchronises with the center; it also does after its last step.
        steps: number of gradients that each worker computes, at least 1.
        batch: samples per worker and step; "full": all samples of the worker.
        learning_rate: factor of the optimizer's learning rate.
        barrier: steps between two barriers, at which all workers wait for one another; checkpoints are possible only
            there. Equal to `steps`: no barrier before the end.

    Returns:
        The center (d,), bitwise equal on all workers.
    """
    _plan(node.size, period=period, exchange=exchange)
    update, period, initial = optimizer.update(training.layout), stateful(period), training.initial()
    hosts_center = node.rank == HOST
    start, _, own = node.restore(
        {},
        {
            "parameters": initial,
            "fetched": initial,
            "optimizer": {},
            "exchange": exchange.init(initial),
            **({"centre": initial} if hosts_center else {}),
        },
    )
    parameters, fetched = leaf(own, "parameters"), leaf(own, "fetched")
    optimizer_state, codec_state = branch(own, "optimizer"), branch(own, "exchange")
    value = leaf(own, "centre") if hosts_center else initial
    center = CenterVariable(node, exchange, training.rand, value, _add_to_center, start, steps)
    service = node.background(center.serve()) if hosts_center else None
    for step in range(start, steps):
        samples = training.batch(node.rank, step, batch)
        loss, gradient = await node.compute(training.gradient, parameters, samples, samples=samples.size)
        factor = learning_rate(step, node.size)
        parameters, optimizer_state = await node.compute(
            update.at(step), parameters.clone(), gradient, optimizer_state, factor, donate=True
        )
        if period.due({}, step + 1) or step + 1 == steps:
            context = StepContext(step, node.rank, node.size, training.rand)
            change = (parameters - fetched) * training.relative_weight(node.rank)
            if buffers := training.layout.buffers:
                change[-buffers:] /= node.size  # the center adds up the changes of all workers
            fetched, codec_state = await exchange_with_center(node, exchange, change, codec_state, context)
            parameters = fetched
        if is_barrier(step + 1, barrier, steps):
            await wait_for_all(node, step + 1)
        state: dict[str, Tensor | Tree] = {
            "parameters": parameters,
            "fetched": fetched,
            "optimizer": optimizer_state,
            "exchange": codec_state,
        }
        node.commit(step + 1, loss, {}, state | ({"centre": center.value} if hosts_center else {}))
    if service is not None:
        await service
    return await center.broadcast()


def _add_to_center(center: Tensor, change: Tensor, _: int) -> tuple[Tensor, Tensor]:
    """Add a worker's change to the center; the sum is both the reply and the new center."""
    after = center + change
    return after, after
