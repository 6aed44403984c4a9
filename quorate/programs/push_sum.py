"""Stochastic gradient push (SGP): gossip over directed graphs, in which a worker need not receive from its receivers.

Mixing with a column-stochastic matrix keeps the sum over all workers, but biases their shares of it. So each worker
also carries a scalar weight, 1 at first, that is mixed likewise; the parameters divided by it are free of the bias.

Source: Assran, Loizou, Ballas and Rabbat, "Stochastic gradient push for distributed deep learning", ICML 2019,
algorithm 1; Kempe, Dobra and Gehrke, "Gossip-based computation of aggregate information", FOCS 2003, section 2, for
push-sum.
"""

from __future__ import annotations

from typing import Any, Literal

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.node import Node
from quorate.core.precision import widen
from quorate.core.prng import StepContext
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.exchange import Exchange
from quorate.exchange.topologies import Neighbors, Topology, out_neighbors
from quorate.exchange.topology_checks import summarize
from quorate.programs import ExchangeUse, Plan, with_ending, with_plan
from quorate.programs.common.deltas import is_lossless
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training


def _plan(size: int, *, topology: Topology, exchange: Exchange | None = None, **_: Any) -> Plan:
    """Require a lossless codec, validate the directed topology, and return the program's `Plan`."""
    if exchange is not None and not is_lossless(exchange.codec):
        raise RecipeError(
            f"`push_sum` needs a lossless codec, because the sum over all workers must be kept; {exchange.codec} would"
            " lose some of it for good",
            'the program "gossip" on an undirected topology, or leave out [[codec]]',
        )
    return Plan(
        size,
        collective=False,
        summary=summarize(topology, size, push=True),
        sends_gradients=False,
        exchange_use=ExchangeUse.ENCODE | ExchangeUse.COMBINE,
    )


async def _debiased_mean(
    node: Node, training: Training, exchange: Exchange, step: int, shared: Tree, own: Tree
) -> Tensor:
    """Return the model (d,): the sum of all workers' biased parameters divided by the sum of their push-sum weights."""
    biased = leaf(own, "biased")
    total = await node.all_reduce(widen(biased, copy=True))
    weight = await node.all_reduce(leaf(own, "weight").clone())
    return training.with_frozen((total / float(weight)).to(biased), step - 1)


@with_plan(_plan)
@with_ending(_debiased_mean)
async def push_sum(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    topology: Topology,
    steps: int,
    batch: int | Literal["full"] = 32,
    learning_rate: LearningRate = constant,
) -> Tensor:
    """Train for a number of steps, and average all workers once at the end.

    An optimizer updates the biased parameters, as in the paper, so its weight decay acts on these; a task's own l2
    penalty is part of the gradient and not affected.

    Args:
        topology: the directed graph that says which workers each one receives from in a step. Each sender normalises
            the weights that its receivers give it, so any strongly connected graph works, as does one that is connected
            over its period.
        steps: number of gradients that each worker computes, at least 1.
        batch: samples per worker and step; "full": all samples of the worker.
        learning_rate: factor of the optimizer's learning rate.

    Returns:
        The sum of the biased parameters over the sum of the weights (d,), bitwise equal on all workers.
    """
    update, initial = optimizer.update(training.layout), training.initial()
    start, _, own = node.restore(
        {},
        {
            "parameters": initial,
            "biased": initial.clone(),
            "weight": torch.ones(1, dtype=torch.float64, device=initial.device),
            "optimizer": {},
            "exchange": exchange.init(initial),
        },
    )
    z, x, w = leaf(own, "parameters"), leaf(own, "biased"), leaf(own, "weight")  # z = x / w
    optimizer_state, codec_state = branch(own, "optimizer"), branch(own, "exchange")
    for step in range(start, steps):
        context = StepContext(step, node.rank, node.size, training.rand)
        samples = training.batch(node.rank, step, batch)
        loss, gradient = await node.compute(training.gradient, z, samples, samples=samples.size)
        factor = learning_rate(step, node.size) * training.relative_weight(node.rank)
        x, optimizer_state = await node.compute(update.at(step), x, gradient, optimizer_state, factor, donate=True)
        message, codec_state = exchange.encode(x.clone(), codec_state, context)
        like = (*exchange.emits(x), x.new_empty(2, dtype=torch.float64))
        shares = _normalise_out_weights(out_neighbors(topology, node.rank, node.size, step))
        pushed = {peer: torch.cat([w.new_tensor([share]), share * w]) for peer, share in shares.items()}
        sources = [peer for peer, _ in topology(node.rank, node.size, step)]
        receiving = [node.recv(peer, like) for peer in sources if peer != node.rank]  # before sending: see `gossip`
        sending = [node.send(peer, (*message, pushed[peer])) for peer in shares if peer != node.rank]
        messages = dict([await each for each in receiving])
        replicas = {src: exchange.decode(each[:-1], x, context._replace(rank=src)) for src, each in messages.items()}
        pairs = {src: each[-1] for src, each in messages.items()}  # (share p, p * w) of each sender
        replicas[node.rank], pairs[node.rank] = x, pushed[node.rank]
        for each in sending:
            await each
        p = [float(pairs[peer][0]) for peer in sources]
        mean = exchange.combine([widen(replicas[peer]) for peer in sources], p, context, sources, peer=node.rank)
        x = (mean * sum(p)).to(x)
        w = torch.stack([pairs[peer][1:] for peer in sources]).sum(dim=0)
        z = training.with_frozen(x / float(w), step)
        node.commit(
            step + 1,
            loss,
            {},
            {"parameters": z, "biased": x, "weight": w, "optimizer": optimizer_state, "exchange": codec_state},
        )
    return await _debiased_mean(node, training, exchange, steps, {}, {"biased": x, "weight": w})


def _normalise_out_weights(receivers: Neighbors) -> dict[int, float]:
    """Return the fraction of its parameters that a worker sends to each receiver; the fractions sum to 1."""
    total = sum(weight for _, weight in receivers)
    return {peer: weight / total for peer, weight in receivers}
