"""Decides whether a codec that a user has named alone gets error feedback."""

from __future__ import annotations

from quorate.exchange.codecs import Codec, CollectiveCodec
from quorate.exchange.codecs.error_feedback import ErrorFeedback

_NEGLIGIBLE = 1e-3  # relative error, in energy, up to which a codec needs no error feedback


def with_error_feedback(codec: Codec) -> Codec:
    """Wrap a codec in `error_feedback` if its compression error is considerable; otherwise return it unchanged."""
    lossy = not codec.unbiased and not isinstance(codec, CollectiveCodec) and codec.bound(1 << 20) > _NEGLIGIBLE
    return ErrorFeedback(codec) if lossy else codec
