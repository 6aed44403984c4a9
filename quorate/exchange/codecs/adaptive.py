"""Adaptive: the codec is chosen before a run starts, by the link, the model and the time of the computation.

It must be the recipe's only codec. The choice and its reason are printed, and kept in the run's folder.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar, NoReturn

from pydantic import Field
from torch import Tensor

from quorate.core.cluster import Seconds
from quorate.core.errors import RecipeError, RunError
from quorate.core.messages import MessageProperties, require
from quorate.core.prng import StepContext
from quorate.exchange.codec_candidates import LADDER, build_candidate
from quorate.exchange.codecs import Plain, Side, State


@dataclass(frozen=True)
class Adaptive(Plain):
    """A placeholder that is replaced by the least lossy candidate codec whose messages add little time.

    Args:
        enabled: whether to compress; if false, updates are sent uncompressed.
        candidates: the codecs to choose from, ordered from least to most lossy: "dense", or a codec's name with a
            number for its first setting.
        fraction: the tolerated overhead: the fraction of the computation time that an exchange may take, and by which a
            step may be longer than with the fastest candidate.
        coding: seconds per entry for encoding and decoding, in a simulation whose [cluster] has no `encoding`; two
            cores of a server take 1 to 6 ns.
    """

    alone: ClassVar[bool] = True
    enabled: bool = True
    candidates: tuple[str, ...] = LADDER
    fraction: Annotated[float, Field(gt=0, le=1)] = 0.05
    coding: Seconds = 3e-9
    is_placeholder: ClassVar[bool] = True

    @property
    def sends_unchanged(self) -> bool:
        """Whether compression is disabled."""
        return not self.enabled

    def bound(self, d: int) -> float:
        """Return the error bound 0 if compression is disabled.

        Raises:
            RecipeError: if it is enabled, since the bound is not known before a codec is chosen.
        """
        if self.enabled:
            raise RecipeError(
                "peer-to-peer programs need a codec's error bound before the run, but adaptive chooses the codec later",
                'name a codec, e.g. [[codec]] name = "int8"',
            )
        return 0.0

    def wire(self, before: MessageProperties) -> MessageProperties:
        """Return the properties unchanged, as the first candidate does; all candidates are built once to check them."""
        require(
            before == MessageProperties(),
            "adaptive chooses the whole compression of an update, and must be the only codec",
            "leave out the other [[codec]]",
        )
        require(bool(self.candidates), "adaptive has no candidates to choose from", 'candidates = ["dense", "bf16"]')
        for candidate in self.candidates:
            build_candidate(candidate)
        return before

    def encode(self, x: Tensor, state: State, at: StepContext) -> tuple[Tensor, Side, State]:
        """Return the update unchanged if compression is disabled.

        Raises:
            RunError: if it is enabled, since no codec has been chosen.
        """
        if self.enabled:
            self._raise_unresolved()
        return x, (), state

    def decode(self, head: Tensor, side: Side, like: Tensor, at: StepContext) -> Tensor:
        """Return the head unchanged if compression is disabled; otherwise raise, as `encode` does."""
        if self.enabled:
            self._raise_unresolved()
        return head

    def _raise_unresolved(self) -> NoReturn:
        """Raise the error that this placeholder was used before a real codec had been chosen."""
        raise RunError(
            "`adaptive` is a placeholder for a codec: `quorate run` chooses one, or, in your own training loop,"
            " `quorate.loops.ddp.overlap_tuning`",
            "put the chosen codec in its place, e.g. ErrorFeedback(SampledK(0.01))",
        )


EXAMPLES = (Adaptive(enabled=False),)
