"""Decentralised parallel SGD (D-PSGD): in every step, each worker averages its parameters with its neighbours only.

With a lossy codec it is CHOCO-SGD: workers use delta encoding, and each moves by `consensus_step` towards the weighted
mean of its neighbours' public copies.

Sources: Lian et al., "Can decentralized algorithms outperform centralized algorithms?", NeurIPS 2017, algorithm 1: the
gradient is taken at the parameters before they are mixed, so that computation and communication overlap. The mixing
matrix must be doubly stochastic; symmetry, which the paper assumes as well, is not needed to keep the mean. Koloskova,
Stich and Jaggi, "Decentralized stochastic optimization and gossip algorithms with compressed communication", ICML 2019,
algorithm 2, here with the gradient of D-PSGD, and the weighted sum of the public copies instead of each copy.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Annotated, Any, Literal

from pydantic import Field
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.node import Node
from quorate.core.precision import widen
from quorate.core.prng import StepContext
from quorate.core.trees import Tree, branch, leaf
from quorate.exchange.aggregators import aggregator_name
from quorate.exchange.aggregators.common.properties import is_mean
from quorate.exchange.codecs import Codec
from quorate.exchange.exchange import Exchange
from quorate.exchange.topologies import Topology, out_neighbors
from quorate.exchange.topology_checks import summarize
from quorate.programs import ExchangeUse, Messages, Plan, with_ending, with_plan
from quorate.programs.common.deltas import DeltaCodec, is_lossless, with_delta_encoding
from quorate.programs.common.endings import mean_of_replicas
from quorate.training.lr_schedules import LearningRate
from quorate.training.lr_schedules.constant import constant
from quorate.training.optimizer import Optimizer
from quorate.training.training import Training

DELTAS = 1  # the tag of encoded differences
ConsensusStep = Annotated[float, Field(gt=0, le=1)]


def _plan(
    size: int,
    *,
    topology: Topology,
    consensus_step: float | None = None,
    exchange: Exchange | None = None,
    **_: Any,
) -> Plan:
    """Validate the topology, and its compatibility with a lossy codec; return the program's `Plan`."""
    summary = summarize(topology, size)
    messages = Messages("parameters", "neighbour", first=1)
    plan = Plan(
        size,
        collective=False,
        summary=summary,
        sends_gradients=False,
        messages=messages,
        exchange_use=ExchangeUse.ENCODE | ExchangeUse.COMBINE,
        idle_settings={"program.consensus_step": "there is no lossy codec"},
    )
    if exchange is None or is_lossless(exchange.codec):
        return plan
    from quorate.exchange.topology_spectrum import find_period

    period = find_period(topology, size)
    if period > 1:
        raise RecipeError(
            f"with the codec {exchange.codec}, `gossip` keeps a sum over its neighbours' copies, so the neighbours must"
            f" not change, but topology `{aggregator_name(topology)}` has a period of {period} steps",
            'name = "ring" in [topology], or leave out [[codec]]',
        )
    if not is_mean(exchange.aggregator):
        raise RecipeError(
            f"with the codec {exchange.codec}, `gossip` keeps a sum over its neighbours' copies, which the aggregator"
            f" `{aggregator_name(exchange.aggregator)}` can't take apart",
            "the aggregator `mean`, or leave out [[codec]]",
        )
    codec = with_delta_encoding("gossip", exchange).codec
    chosen = consensus_step or default_consensus_step(codec)
    hint = "" if consensus_step else "; tune it by `consensus_step` in [program]"
    summary += (("consensus step", f"{chosen:.3g} of the way to the neighbours' public copies{hint}"),)
    return replace(
        plan,
        uses_point_to_point=True,
        summary=summary,
        exchange_use=ExchangeUse.ENCODE,
        idle_settings={},
        corrects_codec=True,
    )


def default_consensus_step(codec: Codec, d: int = 1 << 20) -> float:
    """Return a codec's default consensus step: the fraction of an update that its messages are known to contain.

    If a codec sends an entry only every 1 / delta steps, the entry is moved by outdated values in between, so a step of
    several delta overshoots. The source's proof requires smaller steps, and its experiments were tuned.

    Raises:
        RecipeError: if this fraction is not known for the codec.
    """
    gaussian_bound = getattr(codec.codec if isinstance(codec, DeltaCodec) else codec, "bell_shaped_bound", None)
    error = codec.bound(d)
    if error >= 1 and gaussian_bound is not None:
        error = gaussian_bound(d)
    if error >= 1:
        raise RecipeError(
            f"the compression error of {codec} is not known, so there is no default consensus step",
            "consensus_step = 0.1 in [program]",
        )
    return 1 - error


@with_plan(_plan)
@with_ending(mean_of_replicas)
async def gossip(
    node: Node,
    training: Training,
    exchange: Exchange,
    *,
    optimizer: Optimizer,
    topology: Topology,
    steps: int,
    batch: int | Literal["full"] = 32,
    learning_rate: LearningRate = constant,
    consensus_step: ConsensusStep | None = None,
) -> Tensor:
    """Train for a number of steps, and average all replicas once at the end.

    Args:
        topology: a worker's neighbours in a step, and the weights of its mean; rows and columns of the mixing matrix
            sum to 1. With a lossy codec, it must not change.
        steps: number of gradients that each worker computes, at least 1.
        batch: samples per worker and step; "full": all samples of the worker.
        learning_rate: factor of the optimizer's learning rate.
        consensus_step: how far a worker moves towards its neighbours, in (0, 1]; has no effect if the codec is
            lossless. None: the fraction of an update that the codec's messages are known to contain.

    Returns:
        The mean of the replicas (d,), bitwise equal on all workers.
    """
    update, initial = optimizer.update(training.layout), training.initial()
    state: Tree = exchange.init(initial)
    if is_lossless(exchange.codec, len(initial)):
        consensus_step = None
    else:
        exchange = with_delta_encoding("gossip", exchange)
        consensus_step = consensus_step or default_consensus_step(exchange.codec, len(initial))
        state = {"said": exchange.init(initial), "heard": initial.clone()}
    start, _, own = node.restore({}, {"parameters": initial, "optimizer": {}, "exchange": state})
    parameters, optimizer_state, state = leaf(own, "parameters"), branch(own, "optimizer"), branch(own, "exchange")
    for step in range(start, steps):
        context = StepContext(step, node.rank, node.size, training.rand)
        samples = training.batch(node.rank, step, batch)
        computing = node.compute(training.gradient, parameters, samples, samples=samples.size)
        if consensus_step is None:
            mixed, state = await _average_with_neighbours(node, exchange, topology, parameters, state, context)
        else:
            mixed, state = await _choco_gossip_step(
                node, exchange, topology, parameters, state, context, consensus_step
            )
        loss, gradient = await computing
        factor = learning_rate(step, node.size) * training.relative_weight(node.rank)
        parameters, optimizer_state = await node.compute(
            update.at(step), training.with_frozen(mixed, step), gradient, optimizer_state, factor, donate=True
        )
        node.commit(step + 1, loss, {}, {"parameters": parameters, "optimizer": optimizer_state, "exchange": state})
    return await mean_of_replicas(node, training, exchange, steps, {}, {"parameters": parameters})


async def _average_with_neighbours(
    node: Node, exchange: Exchange, topology: Topology, parameters: Tensor, codec_state: Tree, context: StepContext
) -> tuple[Tensor, Tree]:
    """Exchange parameters with the neighbours; return the weighted mean (d,) and the codec's new state."""
    message, codec_state = exchange.encode(parameters.clone(), codec_state, context)
    neighbors = topology(node.rank, node.size, context.step)
    like = exchange.emits(parameters)
    # Receive before sending: gloo requests a message by one of its own, which would queue up behind what is sent first.
    receiving = [node.recv(peer, like) for peer, _ in neighbors if peer != node.rank]
    receivers = out_neighbors(topology, node.rank, node.size, context.step)
    sending = [node.send(peer, message) for peer, _ in receivers if peer != node.rank]
    messages = [await each for each in receiving]
    replicas = {src: exchange.decode(each, parameters, context._replace(rank=src)) for src, each in messages}
    replicas[node.rank] = parameters
    peers, weights = [peer for peer, _ in neighbors], [weight for _, weight in neighbors]
    mixed = exchange.combine(
        [widen(replicas[peer]) for peer in peers], weights, context, peers, last=widen(parameters), peer=node.rank
    )
    for each in sending:
        await each
    return mixed.to(parameters), codec_state


async def _choco_gossip_step(
    node: Node,
    exchange: Exchange,
    topology: Topology,
    parameters: Tensor,
    state: Tree,
    context: StepContext,
    consensus_step: float,
) -> tuple[Tensor, Tree]:
    """Exchange compressed differences, and move the parameters (d,) towards the weighted mean of the public copies."""
    codec_state, copies = branch(state, "said"), leaf(state, "heard")  # the copies as their weighted sum (d,)
    message, codec_state = exchange.encode(parameters - leaf(codec_state, "public"), codec_state, context)
    neighbors = topology(node.rank, node.size, context.step)
    like = exchange.emits(parameters)
    receiving = [node.recv(peer, like, DELTAS) for peer, _ in neighbors if peer != node.rank]
    receivers = out_neighbors(topology, node.rank, node.size, context.step)
    sending = [node.send(peer, message, DELTAS) for peer, _ in receivers if peer != node.rank]
    messages = dict([await each for each in receiving])
    messages[node.rank] = type(message)(tensor.clone() for tensor in message)
    for peer, weight in neighbors:
        exchange.add(copies, messages[peer], weight, context._replace(rank=peer))
    for each in sending:
        await each
    mixed = (copies - leaf(codec_state, "public")).mul_(consensus_step).add_(parameters)
    return mixed, {"said": codec_state, "heard": copies}
