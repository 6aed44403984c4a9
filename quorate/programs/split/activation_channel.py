"""Sending activations and their derivatives between the parties of split learning, with codecs and noise."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.node import Node
from quorate.core.prng import Rand, StepContext
from quorate.exchange.aggregators import aggregator_name
from quorate.exchange.aggregators.common.properties import is_mean
from quorate.exchange.codecs import Codec
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.privacy.differential.noise import add_gaussian
from quorate.privacy.differential.randomness import keyed_stream
from quorate.programs.common.deltas import require_single_message
from quorate.training.optimizer import Optimizer

FORWARD, BACKWARD = 1 / 3, 2 / 3
"""The share of each pass in the time of a gradient."""


def require_activations_only(program: str, optimizer: Optimizer, exchange: Exchange | None) -> None:
    """Raise for settings that apply to whole-model updates, which split learning does not send.

    Raises:
        RecipeError: naming the setting.
    """
    if optimizer.clip_norm is not None:
        raise RecipeError(
            f"`clip_norm` needs the gradient of the whole model, which no worker of `{program}` has",
            "leave out `clip_norm`",
        )
    if exchange is not None:
        require_single_message(program.replace("_", " "), exchange, "synchronous_sgd")
        if exchange.codec.init(torch.zeros(16)):
            raise RecipeError(
                f"{exchange.codec} carries the compression error of one batch over to the next, whose activations"
                " belong to other samples",
                "leave out `error_feedback`",
            )
        if not is_mean(exchange.aggregator) or exchange.adversary is not None:
            what = (
                "an attack on updates"
                if exchange.adversary
                else f"the aggregator `{aggregator_name(exchange.aggregator)}`"
            )
            raise RecipeError(
                f"{what} can't be used with `{program}`, which sends no updates",
                "leave out [aggregator], [[pre_aggregator]] and [attack]",
            )


class ActivationChannel:
    """Sends activations and their derivatives, encoded by a recipe's codec.

    Args:
        codec: a stateless codec, since each batch has different samples.
        rand: the run's random stream.
        on_coding: see `Exchange`.
    """

    def __init__(self, node: Node, codec: Codec, rand: Rand, on_coding: Callable[[float], None] | None = None) -> None:
        self._node, self._exchange, self._rand = node, Exchange(codec, on_coding=on_coding), rand

    def _context(self, step: int, rank: int, tag: int) -> StepContext:
        """Return the codec's `StepContext` for a step and rank, with a random stream specific to the tag."""
        return StepContext(step, rank, self._node.size, self._rand.fold("activations", tag))

    def send(self, dst: int, tensor: Tensor, step: int, tag: int) -> Awaitable[None]:
        """Encode and send a tensor of any shape to rank `dst`; the tensor is not modified."""
        flat = tensor.reshape(-1)
        given = flat if isinstance(self._exchange.codec, Identity) else flat.clone()
        message, _ = self._exchange.encode(given, {}, self._context(step, self._node.rank, tag))
        return self._node.send(dst, message, tag)

    async def receive(self, src: int, like: Tensor, step: int, tag: int) -> Tensor:
        """Receive and decode the next tensor from rank `src`, with the shape and dtype of `like`; do not modify it."""
        flat = like.reshape(-1)
        _, message = await self._node.recv(src, self._exchange.emits(flat), tag)
        return self._exchange.decode(message, flat, self._context(step, src, tag)).reshape(like.shape)


def with_noise(activations: Tensor, deviation: float, secret: Rand) -> Tensor:
    """Return activations with Gaussian noise.

    Args:
        deviation: standard deviation of the noise; 0 for none.
        secret: a stream that is used for these activations only, and that their receiver can't predict.
    """
    if not deviation:
        return activations
    noisy = activations.clone(memory_format=torch.contiguous_format)
    add_gaussian(noisy.view(-1), deviation, keyed_stream(secret.seed.to_bytes(32, "big")))
    return noisy
