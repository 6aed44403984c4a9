"""Asynchronous decentralised parallel SGD (AD-PSGD): each worker averages with one neighbour at a time.

The workers are divided into active and passive ones, so that every edge of the graph joins the two kinds. In each step,
an active worker averages with a random neighbour while it computes its gradient. A passive worker replies at any time,
also during its own gradient, which is then applied to the averaged parameters.

Source: Lian, Zhang, Zhang and Liu, "Asynchronous decentralized parallel stochastic gradient descent", ICML 2018,
algorithm 1, and section 4 on why the graph is bipartite (no deadlock).
"""

from __future__ import annotations

from typing import Any, Literal

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.node import Node
from quorate.core.trees import branch, leaf
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.exchange.topologies import Topology
from quorate.programs import ExchangeUse, Plan, Traits, with_ending, with_plan, with_traits
from quorate.programs.common.barrier import Barrier, is_barrier, serve_barriers, wait_for_all
from quorate.programs.common.endings import mean_of_replicas
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

REQUEST, REPLY = 1, 2  # tags
DONE = 3
"""The flag, sent with a request's parameters in place of 0, that says that the sender has finished."""


def bipartition(topology: Topology, size: int) -> list[int]:
    """Return 0 for each active worker and 1 for each passive one, so that every edge joins the two kinds.

    Raises:
        RecipeError: if the graph is not bipartite, or a worker has no neighbour.
    """
    side: list[int | None] = [None] * size
    for first in range(size):
        if side[first] is not None:
            continue
        side[first], frontier = 0, [first]
        while frontier:
            rank = frontier.pop()
            mine = side[rank]
            assert mine is not None
            peers = [peer for peer, _ in topology(rank, size, 0) if peer != rank]
            if size > 1 and not peers:
                raise RecipeError(f"rank {rank} has no neighbour to average with", '[topology]\nname = "ring"')
            for peer in peers:
                if side[peer] == mine:
                    raise RecipeError(
                        "`ad_psgd` needs a bipartite graph, since a cycle of odd length could deadlock; here, ranks"
                        f" {rank} and {peer} are neighbours on the same side",
                        "an even number of workers on the topology `ring`",
                    )
                if side[peer] is None:
                    side[peer] = 1 - mine
                    frontier.append(peer)
    return [0 if each is None else each for each in side]


def _plan(size: int, *, topology: Topology, barrier: int = 100, exchange: Exchange | None = None, **_: Any) -> Plan:
    """Reject codecs, split the topology into active and passive workers, and return the program's `Plan`."""
    active = bipartition(topology, size).count(0)
    if exchange is not None and not isinstance(exchange.codec, Identity):
        raise RecipeError(
            f"`ad_psgd` sends uncompressed parameters, but the recipe has the codec {exchange.codec}: each pair of"
            " workers would have to keep copies of each other's parameters",
            "leave out [[codec]], or the program `gossip`, which compresses differences",
        )
    summary = (("roles", f"{active} active workers, {size - active} passive"),)
    return Plan(
        size,
        collective=False,
        uses_point_to_point=True,
        nondeterministic=True,
        barrier=barrier,
        summary=summary,
        sends_gradients=False,
        exchange_use=ExchangeUse.NONE,
    )


@with_traits(Traits(runs_in_loop=False))
@with_plan(_plan)
@with_ending(mean_of_replicas)
async def ad_psgd(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    topology: Topology,
    steps: int,
    batch: int | Literal["full"] = 32,
    learning_rate: LearningRate = constant,
    barrier: Barrier = 100,
) -> Tensor:
    """Train for a number of steps, and average all replicas once at the end.

    Args:
        topology: the neighbours that a worker may average with, always with weights 1/2; a bipartite graph that does
            not change.
        steps: number of gradients that each worker computes, at least 1.
        batch: samples per worker and step; "full": all samples of the worker.
        learning_rate: factor of the optimizer's learning rate.
        barrier: steps between two barriers, at which all workers wait for one another; checkpoints are possible only
            there. Equal to `steps`: no barrier before the end.

    Returns:
        The mean of the replicas (d,), bitwise equal on all workers.
    """
    active = bipartition(topology, node.size)[node.rank] == 0
    peers = [peer for peer, _ in topology(node.rank, node.size, 0) if peer != node.rank]
    update = optimizer.update(training.layout)
    start, _, own = node.restore({}, {"parameters": training.initial(), "optimizer": {}})
    replica, optimizer_state = _Replica(node, leaf(own, "parameters")), branch(own, "optimizer")
    services = [] if active else [node.background(replica.reply_to(peers))]
    if node.rank == 0:
        services.append(node.background(serve_barriers(node, range(node.size), start, steps)))
    for step in range(start, steps):
        samples, before = training.batch(node.rank, step, batch), replica.parameters
        computing = node.compute(training.gradient, before, samples, samples=samples.size)
        if active and peers:
            peer = peers[training.rand.fold("peer", node.rank, step).seed % len(peers)]
            receiving = node.recv(peer, (before,), REPLY)
            sending = node.send(peer, (before, torch.tensor([0])), REQUEST)
            _, (theirs,) = await receiving
            await sending
            replica.parameters = (before + theirs) / 2
        loss, gradient = await computing
        factor = learning_rate(step, node.size) * training.relative_weight(node.rank)
        # No await here: a request of a neighbour must find the parameters either before or after the update.
        replica.parameters, optimizer_state = update.at(step)(
            replica.parameters.clone(), gradient, optimizer_state, factor
        )
        if is_barrier(step + 1, barrier, steps):
            await wait_for_all(node, step + 1)
        node.commit(step + 1, loss, {}, {"parameters": replica.parameters, "optimizer": optimizer_state})
    if active:
        for peer in peers:
            await node.send(peer, (replica.parameters, torch.tensor([DONE])), REQUEST)
    for service in services:
        await service
    return await mean_of_replicas(node, training, exchange, steps, {}, {"parameters": replica.parameters})


class _Replica:
    """A worker's parameters, which both its own training and its neighbours change."""

    def __init__(self, node: Node, parameters: Tensor) -> None:
        """Hold a worker's parameters, which both local training and averaging with neighbours change."""
        self._node, self.parameters = node, parameters

    async def reply_to(self, peers: list[int]) -> None:
        """Average with each neighbour that sends a request, until all have finished."""
        running, replies = set(peers), dict[int, Any]()
        like = (self.parameters, torch.tensor([0]))
        while running:
            src, (theirs, flag) = await self._node.recv(None, like, REQUEST)
            if src in replies:
                await replies.pop(src)
            if int(flag) == DONE:
                running.discard(src)
                continue
            mine = self.parameters
            self.parameters = (theirs + mine) / 2
            replies[src] = self._node.send(src, (mine,), REPLY)
