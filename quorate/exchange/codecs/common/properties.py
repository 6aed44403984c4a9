"""Reads the optional declarations of codecs, which the package's docstring lists."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol, TypeGuard

import torch

from quorate.core.prng import Rand, StepContext
from quorate.exchange.codecs import Codec, Side, State
from quorate.exchange.codecs.identity import Identity

if TYPE_CHECKING:
    from collections.abc import Callable

    from torch import Tensor

    from quorate.exchange.encoding.kernels import _FusedChanges


class FeedbackCodec(Codec, Protocol):
    """A codec that declares `keeps_residual`; `error_feedback.py` describes its members."""

    @property
    def codec(self) -> Codec:
        """The wrapped codec."""

    @property
    def momentum(self) -> float:
        """The momentum that is applied to updates."""

    @property
    def warm_up(self) -> int:
        """The number of steps with a larger ratio."""

    def add_to_residual(self, state: State, indices: Tensor, values: Tensor) -> State:
        """Add entries that a collective dropped to the residual."""

    def encode_in_one_pass(
        self, x: Tensor, state: State, at: StepContext, require_finite: Callable[[Tensor], None]
    ) -> tuple[Tensor, Side, bool] | None:
        """Encode, and change the state in place; None if that is not possible."""

    def _codec_at_step(self, step: int) -> Codec:
        """Return the wrapped codec for a step."""


def keeps_residual(codec: Codec) -> TypeGuard[FeedbackCodec]:
    """Return whether a codec wraps another one in error feedback."""
    return bool(getattr(codec, "keeps_residual", False))


def is_placeholder(codec: Codec) -> bool:
    """Return whether a run replaces the codec by one of its candidates."""
    return bool(getattr(codec, "is_placeholder", False))


def sends_unchanged(codec: Codec) -> bool:
    """Return whether a codec can be left out.

    The declaration is checked on one update, since a user may begin a codec with a copy of `identity.py`.
    """
    if not getattr(codec, "sends_unchanged", False):
        return False
    update = torch.linspace(-1000, 1000, 64, device="cpu")
    context = StepContext(0, 0, 1, Rand(0))
    given = update.clone()
    head, side, state = codec.encode(given, codec.init(update), context)
    if head is not given or side or state:
        return False
    return torch.equal(codec.decode(head, side, update, context), update)


def get_independent_block(codec: Codec) -> int | None:
    """Return the length of the blocks that a codec encodes independently; None if it needs the whole update.

    Each tensor in the state of such a codec has one entry for each entry of the update. The declaration does not hold
    for a subclass that encodes in its own way.
    """
    if type(codec) is Identity:
        return 1
    for kind in type(codec).__mro__:
        if "_independent_block" in vars(kind):
            block: int | None = codec._independent_block  # type: ignore[attr-defined]
            return block
        if vars(kind).keys() & {"init", "laid_out", "emits", "encode", "take", "decode", "add"}:
            return None
    return None


def has_cpu_kernels(codec: Codec) -> bool:
    """Return whether `quorate.exchange.encoding.cpu_kernels` implement a codec; a subclass must declare that again."""
    return "_has_cpu_kernels" in vars(type(codec)) and bool(codec._has_cpu_kernels)  # type: ignore[attr-defined]


def find_change_kernels(codec: Codec, like: Tensor) -> _FusedChanges | None:
    """Return the GPU kernels that stream changes like `like` (n,), if they can run; a subclass must declare them again.

    A stream keeps no residual, so error feedback changes nothing.
    """
    if keeps_residual(codec):
        codec = codec.codec
    block = get_independent_block(codec)
    if "_load_change_kernels" not in vars(type(codec)) or block is None or like.dtype != torch.float32:
        return None
    from quorate.exchange.encoding import kernels

    if codec.bound(block) >= 1 or not kernels.usable(like, block):  # error feedback would scale such messages
        return None
    return codec._load_change_kernels()  # type: ignore[attr-defined,no-any-return]


def get_final_codec(codec: Codec) -> Codec:
    """Return the codec for a last message, whose error no later one corrects: a finer one, if the codec names one."""
    inner = codec
    if keeps_residual(codec):
        inner = codec.codec
    return getattr(inner, "_final_codec", codec)


def load_cpu_kernels(codec: Codec, like: Tensor) -> None:
    """Load the compiled kernels, if they pay for a codec that encodes an update like `like` (d,) in every step."""
    if keeps_residual(codec):
        codec = codec.codec
    if has_cpu_kernels(codec) and like.device.type == "cpu":
        from quorate.exchange.encoding import cpu_kernels

        if len(like) >= cpu_kernels.LARGE:
            cpu_kernels.load()


def get_fidelity(codec: Codec) -> float:
    """Return the typical share of a streamed message's squared length that is progress, and not the codec's error."""
    if keeps_residual(codec):
        codec = codec.codec
    guess = 1.0 if get_independent_block(codec) is not None else max(0.1, 1 - codec.bound(1 << 20))
    return float(getattr(codec, "_fidelity", guess))
