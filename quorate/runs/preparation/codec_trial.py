"""Encodes one update with each of the user's codecs, to name common mistakes before a run begins."""

from __future__ import annotations

from collections.abc import Iterator
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.global_generators import seed_all_temporarily
from quorate.core.prng import Rand, StepContext
from quorate.exchange.codecs import CollectiveCodec, describe_codec
from quorate.exchange.codecs.chain import Chain
from quorate.exchange.exchange import Exchange
from quorate.runs.self_check import ANYWAY

_ENTRIES = 1024


def try_own_codecs(exchange: Exchange, *, is_new: bool = True, must_repeat: bool = True) -> None:
    """Refuse the user's codecs that depend on hidden state, or whose messages are only assumed to be summable.

    Args:
        is_new: Whether the run has today's rules. One of an earlier release must be able to continue.
        must_repeat: Whether an update must be encoded in the same way each time.

    Raises:
        RecipeError: Also if a method is missing, or `encode` does not return a head, side information and a state.
    """
    for given in _list_own_codecs(exchange.codec):
        _require_methods(given)
        try:
            own = deepcopy(given)  # it may cache something of its first update
            encoded = [_encode(own, seed) for seed in (0, 1)]
        except Exception:  # it may need the model's size; the run reports any other failure
            continue
        first, second = (_read_message(own, each) for each in encoded)
        if not is_new:
            continue
        if not all(map(torch.equal, first, second)):
            if must_repeat:
                raise RecipeError(
                    f"{describe_codec(own)} encodes the same update in different ways, so the same seed would not give"
                    " the same model",
                    f"draw random numbers from `at.own.generator()`, and keep all state in `state`; {ANYWAY}",
                )
        elif _decodes_from_attributes(own):
            raise RecipeError(
                f"`decode` of {describe_codec(own)} depends on the last call of `encode`, so received messages would be"
                " decoded wrongly",
                "send all that `decode` needs as further tensors: return head, (scale,), state",
            )
    if is_new and exchange.properties._is_assumed and exchange.uses_all_reduce:
        raise RecipeError(
            f"the codec {exchange.codec} does not say whether its messages may be summed before decoding",
            "if that gives the sum of the decoded messages in all steps, add the method `def wire(self, before): return"
            " before`; otherwise let it return `dataclasses.replace(before, summable=False)`",
        )


def _require_methods(codec: Any) -> None:
    for method, arguments in (("encode", "x, state, at"), ("decode", "head, side, like, at")):
        if not hasattr(codec, method) and not isinstance(codec, CollectiveCodec):
            raise RecipeError(f"{describe_codec(codec)} has no method `{method}`", f"def {method}(self, {arguments})")


def _decodes_from_attributes(codec: Any) -> bool:
    """Return whether a message is decoded differently once another update has been encoded."""
    like = torch.linspace(-9, 5, _ENTRIES)
    at = StepContext(0, 0, 2, Rand(0))
    try:
        head, side, _ = deepcopy(_encode(codec, 0))

        def decode() -> Tensor:
            with seed_all_temporarily(0):
                decoded: Tensor = codec.decode(head.clone(), deepcopy(side), like.clone(), at)
            return decoded.nan_to_num()  # a copy

        before = decode()
        codec.encode(like.clone(), codec.init(like), at)
        return not torch.equal(before, decode())
    except Exception:  # the run reports it
        return False


def _list_own_codecs(codec: Any) -> Iterator[Any]:
    if not type(codec).__module__.startswith("quorate."):
        yield codec
    elif isinstance(codec, Chain):
        for part in codec.parts:
            yield from _list_own_codecs(part)
    elif hasattr(codec, "codec"):
        yield from _list_own_codecs(codec.codec)


def _encode(codec: Any, global_seed: int) -> Any:
    rand = Rand(0)
    update = torch.randn(_ENTRIES, generator=rand.generator())
    with seed_all_temporarily(global_seed):
        return codec.encode(update, codec.init(update), StepContext(0, 0, 2, rand))


def _read_message(codec: Any, encoded: Any) -> list[Tensor]:
    """Return the tensors that `encode` has returned to be sent."""
    if not (isinstance(encoded, tuple | list) and len(encoded) == 3 and isinstance(encoded[0], Tensor)):
        raise RecipeError(
            f"`encode` of {describe_codec(codec)} must return three values: a tensor, a tuple of further tensors, and"
            " the state",
            "return head, (), state",
        )
    head, side, _ = encoded
    if not isinstance(side, tuple | list):
        return [head]
    return [head, *(each for each in side if isinstance(each, Tensor))]
