"""Elastic averaging SGD (EASGD): each worker explores on its own, tied to a common center by an elastic force.

With a worker's optimizer that has momentum it is EAMSGD; the source uses Nesterov momentum 0.99. With a lossy codec,
workers use delta encoding, and the center moves towards the mean of their public copies.

Source: Zhang, Choromanska and LeCun, "Deep learning with elastic averaging SGD", NeurIPS 2015, equations 3 and 4 and
algorithms 1 and 2 (asynchronous). The advised beta = 0.9, and alpha = beta / p, are quoted from memory.
"""

from __future__ import annotations

from typing import Any, Literal

from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.node import Node
from quorate.core.precision import widen
from quorate.core.prng import StepContext
from quorate.core.trees import branch, leaf
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.programs import ExchangeUse, Plan, with_plan
from quorate.programs.common.barrier import HOST, Barrier, is_barrier, wait_for_all
from quorate.programs.common.deltas import is_lossless, with_delta_encoding
from quorate.programs.parameter_servers.center_variable import CenterVariable, exchange_with_center
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.sync_periods import Period, stateful
from quorate.training.training import Training


def _plan(
    size: int,
    *,
    period: Period,
    beta: float,
    asynchronous: bool,
    barrier: int = 100,
    exchange: Exchange | None = None,
    **_: Any,
) -> Plan:
    """Validate period, `beta` and codec; return the `Plan` of synchronous or asynchronous EASGD."""
    if stateful(period).needs:
        raise RecipeError(
            "`easgd` can't use an adaptive period, which measures when all workers average: it never averages over all"
            " workers",
            'name = "every"',
        )
    if not beta > 0:
        raise RecipeError(f"`beta` is the moving rate of the center, above 0; got {beta}", "beta = 0.9")
    if asynchronous and exchange is not None and not isinstance(exchange.codec, Identity):
        raise RecipeError(
            f"asynchronous `easgd` sends uncompressed parameters, but the recipe has the codec {exchange.codec}: the"
            " center would have to keep a copy of each worker's parameters",
            'leave out [[codec]], or asynchronous = false, or the program "downpour"',
        )
    lossy = exchange is not None and not is_lossless(exchange.codec)
    if exchange is not None and lossy:
        with_delta_encoding("easgd", exchange)
    when = "with one worker at a time" if asynchronous else "with all workers together"
    stable = "" if beta <= 1 else "; above 1 the center overshoots, and the source shows that it diverges"
    idle: dict[str, str] = {}
    if asynchronous:
        use = ExchangeUse.ENCODE
    else:
        use = ExchangeUse.CALL
        idle["program.barrier"] = "the workers are synchronous"
    return Plan(
        size,
        may_leave=frozenset(range(1, size)) if asynchronous else frozenset(),
        collective=not asynchronous,
        uses_point_to_point=asynchronous or lossy,  # with public copies, no worker can be replaced
        nondeterministic=asynchronous,
        barrier=barrier if asynchronous else 1,
        summary=(("center", f"moving rate {beta:g}, updated {when}{stable}"),),
        sends_gradients=False,
        exchange_use=use,
        corrects_codec=True,
        idle_settings=idle,
    )


@with_plan(_plan)
async def easgd(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    period: Period,
    steps: int,
    batch: int | Literal["full"] = 32,
    beta: float = 0.9,
    asynchronous: bool = False,
    learning_rate: LearningRate = constant,
    barrier: Barrier = 100,
) -> Tensor:
    """Train for a number of local steps.

    Args:
        period: after which steps a worker synchronises with the center; it also does after its last step.
        steps: number of gradients that each worker computes, at least 1.
        batch: samples per worker and step; "full": all samples of the worker.
        beta: moving rate: the center moves by this fraction of its mean distance to the workers, and each worker moves
            towards the center by alpha = beta / size of its own distance.
        asynchronous: each worker synchronises on its own with the center, which rank 0 holds.
        learning_rate: factor of the optimizer's learning rate.
        barrier: steps between two barriers in an `asynchronous` run, at which all workers wait for one another;
            checkpoints are possible only there. Equal to `steps`: no barrier before the end.

    Returns:
        The center (d,), bitwise equal on all workers.
    """
    _plan(node.size, period=period, beta=beta, asynchronous=asynchronous, exchange=exchange)
    update, period, initial = optimizer.update(training.layout), stateful(period), training.initial()
    alpha, lossy = beta / node.size, not is_lossless(exchange.codec, len(initial))
    weights = training.replica_weights
    if lossy:
        exchange = with_delta_encoding("easgd", exchange)
    start, shared, own = node.restore(
        {"centre": initial, **({"mean": initial} if lossy else {})},
        {"parameters": initial, "optimizer": {}, "exchange": exchange.init(initial)},
    )
    center, parameters = leaf(shared, "centre"), leaf(own, "parameters")
    mean = leaf(shared, "mean") if lossy else center
    optimizer_state, codec_state = branch(own, "optimizer"), branch(own, "exchange")

    def attract(center: Tensor, worker: Tensor, rank: int) -> tuple[Tensor, Tensor]:
        """Return the old center as the reply, and the new center, moved towards a worker's parameters."""
        return center, center + alpha * training.relative_weight(rank) * (worker - center)

    hosts_center = asynchronous and node.rank == HOST
    remote = CenterVariable(node, exchange, training.rand, center, attract, start, steps)
    service = node.background(remote.serve()) if hosts_center else None
    for step in range(start, steps):
        samples, due = training.batch(node.rank, step, batch), period.due({}, step + 1) or step + 1 == steps
        loss, gradient = await node.compute(training.gradient, parameters, samples, samples=samples.size)
        factor = learning_rate(step, node.size)
        before = parameters.clone() if due else parameters  # the elastic force is that before the gradient step
        parameters, optimizer_state = await node.compute(
            update.at(step), parameters, gradient, optimizer_state, factor, donate=True
        )
        if due:
            if training.old_rules:  # runs of 0.1 and 0.2 take the elastic force after the gradient step
                before = parameters
            context = StepContext(step, node.rank, node.size, training.rand)
            if asynchronous:
                fetched, codec_state = await exchange_with_center(node, exchange, before, codec_state, context)
                parameters = parameters + alpha * (fetched - before)
            else:
                if lossy:
                    difference = before - leaf(codec_state, "public")
                    change, codec_state = await exchange(node, difference, codec_state, context, weights)
                    mean = mean + change
                else:
                    mean, codec_state = await exchange(node, widen(before, copy=True), codec_state, context, weights)
                parameters = parameters + alpha * (center - before)
                center = training.with_frozen((center + beta * (mean - center)).to(center), step)
        if asynchronous and is_barrier(step + 1, barrier, steps):
            await wait_for_all(node, step + 1)
        node.commit(
            step + 1,
            loss,
            {"centre": remote.value if hosts_center else center, **({"mean": mean} if lossy else {})},
            {"parameters": parameters, "optimizer": optimizer_state, "exchange": codec_state},
        )
    if service is not None:
        await service
    return await remote.broadcast() if asynchronous else center
