"""Activations between tiers: the bytes of their messages, and what the next tier decodes.

A codec encodes each tensor of floating point by itself; all others travel as they are.
"""

from __future__ import annotations

import torch
from torch import Tensor

from quorate.core import registry
from quorate.core.errors import RecipeError, suggestion
from quorate.core.messages import size_in_bytes
from quorate.core.prng import Rand, StepContext
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.serving.tiers.activation_codec import find_codec
from quorate.training.activations import Activations, each_of, of_each

NONE = "none"
"""On the command line: activations are not encoded."""


def exchange_of(name: str | None) -> Exchange:
    """Return what encodes activations by a codec with its default settings; None: they travel as they are.

    Raises:
        RecipeError: if there is no codec of that name, or it is not for activations.
    """
    if name is None:
        return Exchange()
    if not registry.exists("codec", name):
        raise RecipeError(f"there is no codec `{name}`", suggestion(name, [NONE, *registry.in_recipes("codec")]))
    return Exchange(find_codec(name))


def _is_encoded(exchange: Exchange, tensor: Tensor) -> bool:
    return tensor.is_floating_point() and not isinstance(exchange.codec, Identity)


def sent_bytes(exchange: Exchange, activations: Activations) -> int:
    """Return the bytes of the messages for activations like these, which may be on the device "meta"."""
    return sum(
        exchange.message_bytes(torch.empty(tensor.numel(), dtype=tensor.dtype))
        if _is_encoded(exchange, tensor)
        else size_in_bytes((tensor,))
        for tensor in each_of(activations)
    )


def received(exchange: Exchange, activations: Activations) -> Activations:
    """Return what the next tier decodes of activations (n, ...), whose samples are sent one by one."""
    context = StepContext(0, 0, 2, Rand(0).fold("activations"))

    def decoded(tensor: Tensor) -> Tensor:
        if not _is_encoded(exchange, tensor):
            return tensor
        found = torch.empty(tensor.shape, dtype=tensor.dtype)
        for sample, place in zip(tensor.flatten(1), found.flatten(1), strict=True):
            message, _ = exchange.encode(sample.clone(), {}, context)
            place.copy_(exchange.decode(message, sample, context))
        return found

    return of_each(decoded, activations)
