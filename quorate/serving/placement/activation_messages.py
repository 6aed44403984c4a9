"""Models the activations sent between tiers: the size of their messages, and the values that the next tier decodes.

A codec encodes each floating-point tensor separately; all other tensors are sent unchanged.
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
from quorate.training.splitting.activations import Activations, activation_tensors, map_activations

NONE = "none"
"""The codec name on the command line that means that activations are not encoded."""


def build_activation_exchange(name: str | None) -> Exchange:
    """Return an `Exchange` that encodes activations with the named codec's defaults; with None it sends them unchanged.

    Raises:
        RecipeError: if there is no codec of that name, or it is not for activations.
    """
    if name is None:
        return Exchange()
    if not registry.exists("codec", name):
        raise RecipeError(f"there is no codec `{name}`", suggestion(name, [NONE, *registry.in_recipes("codec")]))
    return Exchange(find_codec(name))


def _is_encoded(exchange: Exchange, tensor: Tensor) -> bool:
    """Return whether the codec applies to a tensor: it is floating point, and the codec is not `Identity`."""
    return tensor.is_floating_point() and not isinstance(exchange.codec, Identity)


def sent_bytes(exchange: Exchange, activations: Activations) -> int:
    """Return the bytes of the messages for activations like these, which may be on the device "meta"."""
    return sum(
        exchange.message_bytes(torch.empty(tensor.numel(), dtype=tensor.dtype))
        if _is_encoded(exchange, tensor)
        else size_in_bytes((tensor,))
        for tensor in activation_tensors(activations)
    )


def encode_and_decode(exchange: Exchange, activations: Activations) -> Activations:
    """Return activations (n, ...) as the next tier would decode them, with each sample encoded separately."""
    context = StepContext(0, 0, 2, Rand(0).fold("activations"))

    def round_trip(tensor: Tensor) -> Tensor:
        """Encode and decode each sample of one tensor.

        A tensor that the codec does not apply to is returned unchanged.
        """
        if not _is_encoded(exchange, tensor):
            return tensor
        found = torch.empty(tensor.shape, dtype=tensor.dtype)
        for sample, place in zip(tensor.flatten(1), found.flatten(1), strict=True):
            message, _ = exchange.encode(sample.clone(), {}, context)
            place.copy_(exchange.decode(message, sample, context))
        return found

    return map_activations(round_trip, activations)
