"""The candidates of the codec `adaptive`, from the least to the most lossy, and the measured cost of their messages.

A candidate is "dense" or a codec's name, optionally with a number for its first setting: "sampled_k 0.01". A biased
codec is wrapped in `error_feedback`, unless it keeps a residual itself or only rounds.
"""

from __future__ import annotations

import json
from typing import Any

from torch import Tensor

from quorate.core import registry
from quorate.core.device_time import mark, seconds_between
from quorate.core.errors import RecipeError, suggestion
from quorate.core.messages import Ragged, size_in_bytes
from quorate.core.prng import Rand, StepContext
from quorate.exchange.codec_choice import CodecCost
from quorate.exchange.codecs import Codec, CollectiveCodec, meet_alone
from quorate.exchange.codecs.error_feedback import ErrorFeedback
from quorate.exchange.codecs.identity import Identity

DENSE = "dense"
LADDER = (DENSE, "bf16", "int8", "sampled_k 0.01", "power_sgd", "sampled_k 0.001")
_ROUNDING = ("bf16", "fp16")
_NOT_ALONE = ("adaptive", "error_feedback")


def build_candidate(candidate: str) -> Codec:
    """Build the codec that a candidate string such as "sampled_k 0.01" names, with error feedback if it is biased.

    Raises:
        RecipeError: if there is no codec of that name, or the number is not valid for its first setting.
    """
    name, *numbers = candidate.split() or [""]
    if name == DENSE and not numbers:
        return Identity()
    if name in (*_NOT_ALONE, *registry.UNNAMED) or not registry.exists("codec", name):
        known = [each for each in registry.in_recipes("codec") if each not in _NOT_ALONE]  # which parses all codecs
        raise RecipeError(f"`adaptive` has no candidate `{candidate}`", suggestion(name, [DENSE, *known]))
    table: dict[str, Any] = {"name": name}
    if numbers:
        accepted = list(registry.settings(registry.find("codec", name)))
        try:
            (number,) = map(json.loads, numbers)
            table[accepted[0]] = number
        except (ValueError, IndexError) as error:
            raise RecipeError(
                f"`adaptive` can't read the candidate `{candidate}`",
                'write a codec and at most one number, e.g. "sampled_k 0.01"',
            ) from error
    codec: Codec = registry.build("codec", table)
    plain = codec.unbiased or name in _ROUNDING or isinstance(codec, CollectiveCodec)
    return codec if plain else ErrorFeedback(codec)


def measure_codec_cost(codec: Codec, update: Tensor, size: int, *, summed: bool, repeats: int = 3) -> CodecCost:
    """Measure a codec's message sizes and its encoding and decoding times, as one of `size` workers would see them.

    Args:
        update: a sample update (d,); it is not modified.
        size: n, the number of workers.
        summed: whether messages are summed by an all-reduce, so that only the sum is decoded.
        repeats: the number of timed repetitions after one warm-up; the fastest counts.

    Raises:
        QuorateError: if the codec can't encode this update.
    """
    if isinstance(codec, Identity) and summed:
        return CodecCost((size_in_bytes((update,)),), 0.0, 0.0, True)
    state = codec.init(update)
    sizes: tuple[float, ...] = ()
    encoding, decoding = [], []
    for step in range(repeats + 1):
        at, x = StepContext(step, 0, size, Rand(0)), update.clone()
        began = mark(x.device)
        if isinstance(codec, CollectiveCodec):
            x, state, sizes = meet_alone(codec, x, state, at, 1 / size)
            middle = mark(x.device)
        else:
            head, side, state = codec.encode(x, state, at)
            middle = mark(x.device)
            sizes = (size_in_bytes((head, *side)),)
            if summed:
                x = codec.decode(head, side, x, at)
            else:
                for _ in range(size):
                    codec.add(x, head.clone(), side, 1 / size, at)
        encoding.append(seconds_between(began, middle))
        decoding.append(seconds_between(middle, mark(x.device)))
    counted = slice(min(repeats, 1), None)
    equal_length = not isinstance(codec.emits(update), Ragged)
    return CodecCost(sizes, min(encoding[counted]), min(decoding[counted]), summed, equal_length)
