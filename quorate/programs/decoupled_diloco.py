"""Decoupled DiLoCo: workers train locally, and a synchronisation waits for a quorum of them, not for all.

Rank 0 is the synchroniser, and trains as well. It combines the changes of those workers that are in time, weighted by
the steps behind them, and sends the result to all. Both ways are encoded by the recipe's codec, so a synchronisation
costs two messages a worker, however many there are.

Sources: Douillard et al., "Decoupled DiLoCo for resilient distributed pre-training", arXiv 2604.21428, 2026, for the
quorum, the grace period and the weights; there, the synchroniser trains no model. Tang, Yu, Lian, Zhang and Liu,
"DoubleSqueeze: parallel stochastic gradient descent with double-pass error-compensated compression", ICML 2019, for the
encoded result. That a worker ends its period early is ours.
"""

from __future__ import annotations

from math import nan
from typing import Annotated, Any, Literal

import torch
from pydantic import Field
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.trees import Tree, branch, leaf, map_tree
from quorate.exchange.exchange import Exchange
from quorate.programs import ExchangeUse, Plan, Traits, with_plan, with_traits
from quorate.programs.common.deltas import require_single_message
from quorate.programs.common.outer_step import OuterStep
from quorate.programs.common.quorum import HOST, MERGED, UPDATE, Deadline, Synchroniser, append_header
from quorate.programs.common.schedulers import align_scheduler
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.outer_optimizers import OuterOptimizer
from quorate.training.outer_optimizers.momentum import Momentum
from quorate.training.outer_optimizers.sgd import Sgd
from quorate.training.sync_periods import Period, stateful
from quorate.training.training import Training

NESTEROV = Momentum()


def _plan(size: int, *, period: Period, quorum: int = 0, exchange: Exchange | None = None, **_: Any) -> Plan:
    """Validate period, quorum and exchange; return a `Plan` in which all ranks except 0 may leave."""
    if stateful(period).needs:
        raise RecipeError(
            "`decoupled_diloco` needs a fixed period, not an adaptive one", '[period]\nname = "every"\ntau = 50'
        )
    if quorum > size:
        raise RecipeError(f"`quorum` is a number of the {size} workers; got {quorum}", f"quorum = {_majority(size)}")
    if exchange is not None:
        require_single_message("decoupled_diloco", exchange, "diloco")
    return Plan(
        size,
        may_leave=frozenset(range(1, size)),
        collective=False,
        uses_point_to_point=True,
        nondeterministic=True,
        summary=(("synchroniser", f"rank 0, which waits for {quorum or _majority(size)} of {size} workers"),),
        sends_gradients=False,
        replaceable=False,
        exchange_use=ExchangeUse.ENCODE | ExchangeUse.COMBINE,
    )


def _majority(size: int) -> int:
    """Return the smallest number of workers that is more than half of `size`."""
    return size // 2 + 1


@with_traits(Traits(runs_in_loop=False))
@with_plan(_plan)
async def decoupled_diloco(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    outer_optimizer: OuterOptimizer = NESTEROV,
    period: Period,
    steps: int,
    batch: int | Literal["full"] = 32,
    learning_rate: LearningRate = constant,
    quorum: Annotated[int, Field(ge=0)] = 0,
    grace: Annotated[float, Field(ge=0, allow_inf_nan=False)] = 5.0,
) -> Tensor:
    """Train for a number of inner steps; the inner optimizer's state stays local.

    Once a quorum of workers has done all steps of a period, the others end theirs after the current step, and send what
    they have. A change that arrives after the grace period is not lost: it becomes part of that worker's next change.
    The run continues without a worker that fails, except rank 0.

    Args:
        outer_optimizer: the optimizer that applies the mean change.
        period: after which steps to synchronise; a fixed period.
        steps: number of gradients that the fastest workers compute, at least 1.
        batch: samples per worker and step; "full": all samples of the worker.
        learning_rate: factor of the inner optimizer's learning rate.
        quorum: number of workers for which a synchronisation waits; 0: more than half.
        grace: seconds for which it then waits for the others.

    Returns:
        The outer parameters (d,), bitwise equal on all workers.
    """
    _plan(node.size, period=period, quorum=quorum, exchange=exchange)
    update, period, initial = optimizer.update(training.layout), stateful(period), training.initial()
    start, shared, own = node.restore(
        {"parameters": initial, "synchronisations": torch.tensor(0), "outer": {}},
        {
            "local": initial,
            "optimizer": {},
            "exchange": exchange.init(initial),
            "steps": torch.tensor(0),
            **({"server": exchange.init(initial)} if node.rank == HOST else {}),
        },
    )
    ends = [step for step in range(start + 1, steps + 1) if period.due({}, step) or step == steps]
    first = int(leaf(shared, "synchronisations"))
    replica = _Replica(node, training, exchange, shared, own)
    deadline = Deadline(node, first + len(ends))
    services = [node.background(deadline.listen())]
    synchroniser = None
    if node.rank == HOST:
        synchroniser = Synchroniser(
            node, exchange, training, branch(own, "server"), first, ends, quorum or _majority(node.size), grace
        )
        services.append(node.background(synchroniser.serve()))
    optimizer_state = branch(own, "optimizer")
    for step in range(start, steps):
        loss = nan
        if not deadline.has_passed(replica.synchronisations):
            samples = training.batch(node.rank, step, batch)
            loss, gradient = await node.compute(training.gradient, replica.local, samples, samples=samples.size)
            optimizer_state = align_scheduler(training, update, optimizer_state, step)
            replica.local, optimizer_state = await node.compute(
                update.at(step), replica.local, gradient, optimizer_state, learning_rate(step, node.size), donate=True
            )
            replica.steps += 1
        if step + 1 in ends:
            await replica.synchronise(step, outer_optimizer if period.due({}, step + 1) else Sgd())
        server: dict[str, Tensor | Tree] = {} if synchroniser is None else {"server": synchroniser.codec_state}
        node.commit(
            step + 1, loss, replica.shared_state(), replica.own_state() | {"optimizer": optimizer_state} | server
        )
    for service in services:
        await service
    return replica.parameters


class _Replica:
    """The outer parameters, which are equal on all workers, and this worker's local ones."""

    def __init__(self, node: Node, training: Training, exchange: Exchange, shared: Tree, own: Tree) -> None:
        """Restore the outer and local parameters, counters, and optimizer and codec state from the trees."""
        self._node, self._training, self._exchange = node, training, exchange
        self.parameters, self.local = leaf(shared, "parameters"), leaf(own, "local")
        self.synchronisations = int(leaf(shared, "synchronisations"))
        self.steps = int(leaf(own, "steps"))
        """Local steps since the last change that the synchroniser has accepted."""
        self._outer, self._codec_state = branch(shared, "outer"), branch(own, "exchange")

    async def synchronise(self, step: int, optimizer: OuterOptimizer) -> None:
        """Send this worker's change, and apply the combined one.

        Args:
            step: counted from 0.
        """
        node, exchange = self._node, self._exchange
        change, before = self.parameters - self.local, map_tree(Tensor.clone, self._codec_state)
        context = StepContext(step, node.rank, node.size, self._training.rand)
        message, self._codec_state = exchange.encode(change, self._codec_state, context)
        like = append_header(exchange.emits(self.parameters), 0, 0)
        receiving = node.recv(HOST, like, MERGED)
        await node.send(HOST, append_header(message, self.synchronisations, self.steps), UPDATE)
        _, (*merged, about) = await receiving
        of_server = context._replace(rank=HOST)
        gradient = exchange.decode(tuple(merged), self.parameters, of_server)
        if frozen := exchange.frozen_entries(context):
            gradient = gradient.clone()
            for place in frozen:
                gradient[place] = 0.0
        in_time = bool(about[1])
        own = None if in_time else self.local - self.parameters
        outer = OuterStep(optimizer, 0, len(self.parameters), self._training.layout.buffers)
        self.parameters, self._outer = await node.compute(outer, self.parameters, gradient, self._outer, donate=True)
        if own is None:
            self.local, self.steps = self.parameters.clone(), 0
        else:
            self.local, self._codec_state = self.parameters + own, before
        self.synchronisations += 1

    def shared_state(self) -> dict[str, Tensor | Tree]:
        """Return the state that is equal on all workers."""
        done = torch.tensor(self.synchronisations)
        return {"parameters": self.parameters, "synchronisations": done, "outer": self._outer}

    def own_state(self) -> dict[str, Tensor | Tree]:
        """Return this worker's state, without the inner optimizer's."""
        return {"local": self.local, "exchange": self._codec_state, "steps": torch.tensor(self.steps)}
