"""Encodes activations as messages between tiers: floating-point tensors with a codec, all others unchanged.

A codec's random draws depend only on the run's seed, so that equal inputs get equal answers.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from quorate.core import registry
from quorate.core.errors import QuorateError, RecipeError, suggestion
from quorate.core.messages import Message, Ragged
from quorate.core.prng import Rand, StepContext
from quorate.exchange.codecs import Codec
from quorate.exchange.codecs.identity import Identity
from quorate.exchange.exchange import Exchange
from quorate.training.splitting.activations import Activations


def find_codec(name: str | None) -> Codec:
    """Return a codec with default settings; only built-in codecs are found, as the name may come from another machine.

    Raises:
        RecipeError: if there is none of that name, or it is not for activations.
    """
    if name is None:
        return Identity()
    if not registry.exists("codec", name):
        raise RecipeError(f"there is no codec `{name}`", suggestion(name, registry.names("codec")))
    try:
        codec: Codec = registry.find("codec", name)()
    except (TypeError, ValueError, QuorateError) as error:
        problem = f"codec `{name}` is not for single tensors of activations: it needs settings of its own"
        raise RecipeError(problem, "--codec int8") from error
    of_one_length = not isinstance(codec.emits(torch.zeros(16)), Ragged)
    if codec.init(torch.zeros(16)) or Exchange(codec).runs_own_collective or not of_one_length:
        raise RecipeError(f"codec `{name}` is not for single tensors of activations", "--codec int8")
    return codec


class ActivationCodec:
    """Encodes and decodes activations sample by sample, so that a sample's answer does not depend on its batch.

    Args:
        name: the codec's name; None sends the tensors unchanged.
        seed: the run's seed.
    """

    def __init__(self, name: str | None, seed: int) -> None:
        self.name, self._exchange = name, Exchange(find_codec(name))
        self._context = StepContext(0, 0, 2, Rand(seed).fold("activations"))

    def _is_encodable(self, tensor: Tensor, samples: int) -> bool:
        """Return whether the codec applies to a tensor.

        The tensor must be floating-point, and divide evenly into `samples` rows.
        """
        divisible = tensor.numel() > 0 and tensor.numel() % samples == 0
        return self.name is not None and tensor.is_floating_point() and divisible

    def encode(self, activations: Sequence[Tensor], samples: int) -> dict[str, Message]:
        """Encode each activation tensor as a message, whose tensors have one row for each sample.

        Raises:
            QuorateError: if an element is not finite.
        """
        return {_message_name(i): self._encode(tensor, samples) for i, tensor in enumerate(activations)}

    def _encode(self, tensor: Tensor, samples: int) -> Message:
        """Encode each sample of a tensor separately and stack the results; pass unencodable tensors through."""
        if not self._is_encodable(tensor, samples):
            return (tensor.contiguous(),)
        rows = tensor.reshape(samples, -1)
        encoded = [self._exchange.encode(row.clone(), {}, self._context)[0] for row in rows]
        return tuple(map(torch.stack, zip(*encoded, strict=True)))

    def emits(self, like: Sequence[Tensor], samples: int) -> dict[str, Message]:
        """Return meta tensors for the messages that `encode` makes of activations like these.

        They have the shapes and dtypes of those messages.
        """
        return {_message_name(i): self._emits(tensor, samples) for i, tensor in enumerate(like)}

    def _emits(self, like: Tensor, samples: int) -> Message:
        """Return the template of the message for one activation tensor."""
        if not self._is_encodable(like, samples):
            return (like,)
        row = torch.empty(like.numel() // samples, dtype=like.dtype)
        return tuple(each.to("meta").expand(samples, *each.shape) for each in self._exchange.emits(row))

    def decode(self, messages: Mapping[str, Message], like: Sequence[Tensor], samples: int) -> Activations:
        """Decode messages, shaped as `emits` describes, into activations like `like`.

        Raises:
            QuorateError: if a message is not valid for the codec.
        """
        found = tuple(self._decode(messages[_message_name(i)], tensor, samples) for i, tensor in enumerate(like))
        return found[0] if len(found) == 1 else found

    def _decode(self, message: Message, like: Tensor, samples: int) -> Tensor:
        """Decode a message sample by sample into a tensor shaped as `like`; pass unencoded tensors through."""
        if not self._is_encodable(like, samples):
            return message[0]
        found = torch.empty(like.shape, dtype=like.dtype)
        for row, *encoded in zip(found.view(samples, -1), *message, strict=True):
            row.copy_(self._exchange.decode(tuple(encoded), row, self._context))
        return found


def _message_name(number: int) -> str:
    """Return the number with two digits, so that message names sort in numeric order."""
    return f"{number:02d}"  # messages are sorted by name
