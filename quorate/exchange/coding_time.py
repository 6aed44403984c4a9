"""A model of how long codecs take to encode and decode an update: a + b n seconds for n entries.

The constants were measured on one core of an AMD EPYC server. [cluster] gives the slowdown of its machines relative to
that.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import Any, NamedTuple

import torch

from quorate.exchange.codecs import Codec, CollectiveCodec
from quorate.exchange.codecs._sparsifier import Sparsifier
from quorate.exchange.codecs.chain import Chain
from quorate.exchange.codecs.identity import Identity


class Seconds(NamedTuple):
    """A linear time model: seconds per call, plus seconds per entry."""

    call: float
    entry: float

    def for_entries(self, entries: int) -> float:
        """Return the seconds of one call on the given number of entries."""
        return self.call + self.entry * entries


_ENCODING = {
    "bf16": Seconds(35e-6, 1.0e-9),
    "bin_means": Seconds(900e-6, 50e-9),
    "block_top_k": Seconds(150e-6, 1.4e-9),
    "count_sketch": Seconds(900e-6, 54e-9),
    "dgc_sample": Seconds(220e-6, 2.4e-9),
    "fp16": Seconds(30e-6, 1.0e-9),
    "fp8": Seconds(125e-6, 3.3e-9),
    "gaussian_k": Seconds(260e-6, 2.3e-9),
    "int8": Seconds(125e-6, 2.7e-9),
    "natural": Seconds(215e-6, 7.6e-9),
    "one_bit": Seconds(220e-6, 4.2e-9),
    "power_sgd": Seconds(270e-6, 2.6e-9),
    "qsgd": Seconds(460e-6, 5.5e-9),
    "random_k": Seconds(145e-6, 1.1e-9),
    "redsync": Seconds(350e-6, 4.0e-9),
    "sampled_k": Seconds(250e-6, 1.3e-9),
    "sign": Seconds(165e-6, 1.2e-9),
    "terngrad": Seconds(440e-6, 6.2e-9),
    "threshold": Seconds(185e-6, 16e-9),
    "top_k": Seconds(220e-6, 1.7e-9),
}
_OTHERS = Seconds(220e-6, 2.6e-9)  # the median, for users' own codecs
_DECODING = Seconds(150e-6, 1.7e-9)  # of a message that holds all entries
_DECODING_SOME = Seconds(70e-6, 50e-9)  # of one that holds some entries and their indices
_RESIDUAL = Seconds(30e-6, 1.0e-9)  # of a codec around another one, such as error_feedback


@lru_cache(maxsize=256)
def encoding_seconds(codec: Codec, d: int) -> float:
    """Estimate the seconds to encode an update of d entries; for a collective codec, this includes decoding."""
    around, inner = _unwrap_codec(codec)
    taken = sum(
        _ENCODING.get(_codec_name(part), _OTHERS).for_entries(entries) for part, entries, _ in _iterate_stages(inner, d)
    )
    return around * _RESIDUAL.for_entries(d) + taken


@lru_cache(maxsize=256)
def decoding_seconds(codec: Codec, d: int) -> float:
    """Return the seconds of decoding one message to an update of shape (d,)."""
    return sum(
        _DECODING_SOME.for_entries(emitted) if isinstance(part, Sparsifier) else _DECODING.for_entries(entries)
        for part, entries, emitted in _iterate_stages(_unwrap_codec(codec)[1], d)
        if not isinstance(part, CollectiveCodec)
    )


def _unwrap_codec(codec: Any) -> tuple[int, Codec]:
    """Return the number of wrappers, such as `error_feedback`, around a codec, and the innermost codec."""
    around = 0
    while hasattr(codec, "codec"):
        around, codec = around + 1, codec.codec
    return around, codec


def _iterate_stages(codec: Codec, d: int) -> Iterator[tuple[Codec, int, int]]:
    """Yield (codec, input entries, output head entries) for each codec of a chain, skipping `Identity`."""
    like = torch.empty(d, device="meta")
    for part in codec.parts if isinstance(codec, Chain) else (codec,):
        emitted = part.emits(like)[0]
        if not isinstance(part, Identity):
            yield part, len(like), len(emitted)
        like = emitted


def _codec_name(codec: Codec) -> str:
    """Return a built-in codec's name in recipes, or the module name of a user's own codec."""
    return type(codec).__module__.removeprefix("quorate.exchange.codecs.")
