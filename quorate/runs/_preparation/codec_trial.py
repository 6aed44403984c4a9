"""Encodes one update with each of the user's codecs, to name common mistakes before a run begins."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.global_generators import seed_all_temporarily
from quorate.core.log import Problem
from quorate.core.prng import Rand, StepContext
from quorate.exchange.codecs import describe_codec
from quorate.exchange.codecs.chain import Chain

_ENTRIES = 1024


def try_own_codecs(codec: Any, warn: Callable[[str], None]) -> None:
    """Warn of the user's codecs in a chain that depend on global random generators.

    Raises:
        RecipeError: If an `encode` does not return a head, side information and a state.
    """
    for own in _list_own_codecs(codec):
        try:
            encoded = [_encode(own, seed) for seed in (0, 1)]
        except Exception:  # it may need the model's size; the run reports any other failure
            continue
        first, second = (_read_message(own, each) for each in encoded)
        if not all(map(torch.equal, first, second)):
            text = (
                f"{describe_codec(own)} encodes the same update in different ways, so the same seed may not give the"
                " same model. Draw random numbers from `at.own.generator()`, and keep all state in `state`"
            )
            warn(Problem(text))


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
