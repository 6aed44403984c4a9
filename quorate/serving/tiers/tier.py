"""Split inference: a tier computes the first units of a model, and the next one the rest.

If the next tier does not answer in time, or is busy, this one computes the rest itself: it has the whole model. Either
way the output has the same bits, unless a lossy codec or an early exit is on the way.

Requests are served by threads, since PyTorch releases the GIL while it computes.

Source: Kang et al., "Neurosurgeon: collaborative intelligence between the cloud and mobile edge", ASPLOS 2017.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor

from quorate.core.errors import QuorateError
from quorate.serving.tiers.activation_codec import ActivationCodec
from quorate.serving.tiers.answer import Answer
from quorate.training.splitting.activations import Activations, activation_tensors
from quorate.training.splitting.inference_units import InferenceUnits

if TYPE_CHECKING:
    from quorate.serving.tiers.link import Link  # needs gRPC

_SMOOTHING = 0.2  # weight of the latest measurement in a mean
_QUIET = 60.0  # seconds between two lines of the log
_AGAIN = 2.0  # seconds after which the slower way is measured again


class _Pace:
    """Tracks whether the next tier ("next") or this tier ("own") has lately computed the remaining units faster."""

    def __init__(self) -> None:
        """Create empty timing statistics for comparing local computation with the next tier's."""
        self._lock, self._mean, self._since = threading.Lock(), dict[str, float](), dict[str, float]()

    def choose(self) -> str:
        """Return the faster option, "next" or "own", or one that has not been timed for a while."""
        with self._lock:
            now = time.monotonic()
            for way in ("next", "own"):
                if now - self._since.get(way, now - 2 * _AGAIN) > _AGAIN:
                    self._since[way] = now
                    return way
            return min(self._mean, key=self._mean.__getitem__, default="next")

    def record_time(self, way: str, seconds: float) -> None:
        """Update the moving average of the seconds that an option ("next" or "own") takes."""
        with self._lock:
            mean = self._mean.get(way, seconds)
            self._mean[way], self._since[way] = mean + _SMOOTHING * (seconds - mean), time.monotonic()


@dataclass(frozen=True)
class NextTier:
    """How a tier shares its work with the next one.

    Args:
        cut: number of the first unit that the next tier computes.
        fastest: use the next tier only while that is faster than computing everything here.
    """

    link: Link
    cut: int
    codec: ActivationCodec
    fastest: bool = False


class EarlyExit(NamedTuple):
    """A classifier that answers in place of the rest of the model if it is confident enough.

    Args:
        after: number of the unit whose output it takes.
        classify: returns logits (n, classes).
        threshold: the minimum probability of the most likely class at which a sample leaves.
    """

    after: int
    classify: Callable[[Tensor], Tensor]
    threshold: float


class Tier:
    """Computes a model's output from intermediate activations, locally or with the help of the next tier.

    Args:
        name: "device", "edge" or "cloud".
        following: the connection to the next tier; None if this tier computes all units.
        exits: the early exits on this tier, in order.
        log: receives a line, once a minute at most, when this tier computes what was meant for the next one.
    """

    def __init__(
        self,
        name: str,
        units: InferenceUnits,
        following: NextTier | None = None,
        exits: Sequence[EarlyExit] = (),
        log: Callable[[str], None] = lambda text: None,
    ) -> None:
        """Set up one machine's part in split inference: its model units, early exits and optional next tier."""
        self.name, self.units, self.following, self._exits = name, units, following, tuple(exits)
        self._pace, self._log, self._told = _Pace(), log, -inf

    def compute(self, activations: Activations, start: int, samples: int) -> Answer:
        """Compute the units from `start` onwards, with early exits, on this tier or partly on the next.

        Raises:
            RecipeError: if the model can't take these inputs.
        """
        for leave in self._exits:
            if leave.after < start:
                continue
            activations, start = self.units.compute(activations, start, leave.after + 1), leave.after + 1
            assert isinstance(activations, Tensor)
            with torch.no_grad():
                logits = leave.classify(activations)
            stay = logits.softmax(dim=1).amax(dim=1) < leave.threshold
            if not stay.all():
                return self._merge_early_exits(logits, activations, stay, start)
        return self._compute_remaining(activations, start, samples)

    def _merge_early_exits(self, logits: Tensor, activations: Tensor, stay: Tensor, start: int) -> Answer:
        """Combine the exit's logits for samples that leave with the computed answers of those marked in `stay` (n,)."""
        places = [f"{self.name} (early exit)"] * len(stay)
        if stay.any():
            later = self.compute(activations[stay], start, int(stay.sum()))
            logits[stay] = later.output
            for number, place in zip(stay.nonzero().flatten().tolist(), later.places, strict=True):
                places[number] = place
        return Answer(logits, tuple(places))

    def _compute_remaining(self, activations: Activations, start: int, samples: int) -> Answer:
        """Compute the units from `start`, handing over to the next tier at the cut.

        If handing over fails or is slower, the units are computed locally.
        """
        following = self.following
        if following is not None:
            reached = max(start, following.cut)
            activations, start = self.units.compute(activations, start, reached), reached
            up = following.link.state.up
            if up and (not following.fastest or self._pace.choose() == "next"):
                began = time.monotonic()
                try:
                    return self._compute_on_next_tier(following, activations, start, samples)
                except QuorateError as error:  # it is computed here instead
                    self._log_fallback(samples, following, error)
                finally:
                    self._pace.record_time("next", time.monotonic() - began)
        began = time.monotonic()
        output = self.units.compute(activations, start, len(self.units.names))
        self._pace.record_time("own", time.monotonic() - began)
        assert isinstance(output, Tensor)
        return Answer(output, (self.name,) * samples)

    def _log_fallback(self, samples: int, following: NextTier, error: QuorateError) -> None:
        """Log why samples are computed locally, at most once a minute.

        Nothing is logged if the link is down, since the link logs that itself.
        """
        now = time.monotonic()
        if following.link.state.up and now - self._told > _QUIET:
            self._told = now
            hint = "" if error.hint is None else f" ({error.hint})"
            self._log(f"{self.name}: {samples} samples are computed here: {error.problem}{hint}")

    def _compute_on_next_tier(self, following: NextTier, activations: Activations, start: int, samples: int) -> Answer:
        """Encode the activations, and return the next tier's answer for the units from `start` on."""
        codec, (output,) = following.codec, self.units.like(samples, len(self.units.names))
        messages = codec.encode(activation_tensors(activations), samples)
        return following.link.compute(self.units.names[start], codec.name, samples, messages, output)
