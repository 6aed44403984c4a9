"""Sharded gradient averaging: each worker gets the average of its own shard only, compressed by a stateless codec."""

from __future__ import annotations

from collections.abc import Awaitable, Sequence

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.messages import Message, Ragged
from quorate.core.node import Node
from quorate.core.prng import StepContext
from quorate.core.trees import leaves
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.collectives.backend import backend
from quorate.exchange.collectives.common.halves import all_to_all, reduce_scatter
from quorate.exchange.exchange import Exchange

_PROBE = 64  # entries


def require_shareable(program: str, exchange: Exchange) -> None:
    """Raise if the exchange's codec, aggregator, attack or collective can't work on gradient shards.

    Raises:
        RecipeError: naming the setting.
    """
    codec, like = exchange.codec, torch.zeros(_PROBE)
    if exchange.needs_individual_updates:
        raise RecipeError(
            f"`{program}` averages gradients shard by shard, but the aggregator or the attack needs whole updates",
            'leave out [aggregator], [[pre_aggregator]] and [attack]; or name = "synchronous_sgd" in [program]',
        )
    if exchange.collective is not backend:
        raise RecipeError(
            f"`{program}` needs reduce-scatter and all-gather separately, and can't use an all-reduce collective",
            "leave out [collective]",
        )
    if exchange.runs_own_collective or any(leaves(codec.init(like))) or isinstance(codec.emits(like), Ragged):
        raise RecipeError(
            f"`{program}` can't use {codec}: a codec must encode each shard separately and keep no state, since that"
            " would take memory for the whole model",
            'name = "bf16" or "int8" in [[codec]]; or name = "synchronous_sgd" in [program]',
        )


def average_gradient_shard(
    node: Node,
    exchange: Exchange,
    gradient: Tensor,
    sizes: Sequence[int],
    at: StepContext,
    weights: Sequence[float] | None,
) -> Awaitable[Tensor]:
    """Start averaging the workers' gradients; the result is this worker's shard of the average.

    Args:
        gradient: (d,), this worker's gradient; it may be overwritten.
        sizes: number of elements in each worker's shard.
        weights: the workers' averaging weights; None if they are equal.
    """
    shares = [1 / node.size] * node.size if weights is None else weights
    if isinstance(exchange.codec, Identity):
        (gradient,), _ = exchange.encode(gradient, {}, at)
        return reduce_scatter(node, gradient, sizes, shares[node.rank])
    contexts = [at._replace(rand=at.rand.fold("share", owner)) for owner in range(node.size)]
    pieces = zip(gradient.split(list(sizes)), contexts, strict=True)
    messages = [
        exchange.encode(piece.clone(), exchange.init(piece), context)[0] if len(piece) else ()
        for piece, context in pieces
    ]
    like = gradient.new_empty(sizes[node.rank])
    return _decode_and_sum(all_to_all(node, messages), exchange, like, contexts[node.rank], shares)


async def _decode_and_sum(
    coming: Awaitable[list[Message]], exchange: Exchange, like: Tensor, at: StepContext, shares: Sequence[float]
) -> Tensor:
    """Await the workers' encoded shards, decode them, and return their weighted sum."""
    total, messages = torch.zeros_like(like), await coming
    for rank, message in enumerate(messages):
        if message:
            total += exchange.decode(message, like, at._replace(rank=rank)) * shares[rank]
    return total
