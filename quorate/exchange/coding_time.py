"""A model of how long codecs take to encode and decode an update: a + b n seconds for n entries.

The constants, and each codec's `encoding_time`, were measured on one core of an AMD EPYC server. [cluster] gives the
slowdown of its machines relative to that.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import lru_cache
from typing import Any, NamedTuple

import torch

from quorate.exchange.codecs import Codec, CollectiveCodec
from quorate.exchange.codecs.chain import Chain
from quorate.exchange.codecs.common.sparsifier import Sparsifier
from quorate.exchange.codecs.identity import Identity


class Seconds(NamedTuple):
    """A linear time model: seconds per call, plus seconds per entry."""

    call: float
    entry: float

    def for_entries(self, entries: int) -> float:
        """Return the seconds of one call on the given number of entries."""
        return self.call + self.entry * entries


_OTHERS = Seconds(220e-6, 2.6e-9)  # the median, for codecs that declare no `encoding_time`
_DECODING = Seconds(150e-6, 1.7e-9)  # of a message that holds all entries
_DECODING_SOME = Seconds(70e-6, 50e-9)  # of one that holds some entries and their indices
_RESIDUAL = Seconds(30e-6, 1.0e-9)  # of a codec around another one, such as error_feedback


@lru_cache(maxsize=256)
def encoding_seconds(codec: Codec, d: int) -> float:
    """Estimate the seconds to encode an update of d entries; for a collective codec, this includes decoding."""
    around, inner = _unwrap_codec(codec)
    taken = sum(_get_encoding_time(part).for_entries(entries) for part, entries, _ in _iterate_stages(inner, d))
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


def _get_encoding_time(codec: Codec) -> Seconds:
    """Return the time that a codec declares, or else that of a typical codec."""
    return Seconds(*getattr(codec, "encoding_time", _OTHERS))
