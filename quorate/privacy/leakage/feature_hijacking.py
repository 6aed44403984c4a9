"""Feature-space hijacking: a malicious split-learning server trains the clients' layers to mimic its encoder.

Clients trust the derivatives that they receive. Instead of those of the task's loss, this server sends derivatives that
make activations look like those of its encoder, for which it has a decoder. From then on, it reads the inputs of every
batch. That works for any loss that clients add themselves, such as NoPeek's, since derivatives may be of any size.

Source: Pasquini, Ateniese and Bernaschi, "Unleashing the tiger: inference attacks on split learning", CCS 2021, section
3. Here the encoder is the clients' own initial layers, which follow from the recipe, times a growing factor; and the
discrepancy of `feature_matching` takes the place of a discriminator, so that some hundred batches are enough.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor

from quorate.privacy.leakage.feature_matching import discrepancy, median_distance

_STEPS = 20  # until the encoder has grown; derivatives get shorter from then on
_GROWTHS = (20.0, 10.0)  # NoPeek's derivative is inverse to the size of activations
_LENGTHS = [10 ** (power / 2) for power in range(-7, 1)]  # of derivatives, relative to the activations
_FINER = 10**0.25
_MOST = 512  # public samples that a batch is compared with


@dataclass(frozen=True)
class Hijacker:
    """A malicious server's strategy: forged derivatives that pull the clients' activations towards its encoder's.

    Args:
        target: (m, ...), activations of public samples, computed by the server's encoder.
        length: norm of the first derivatives, relative to that of the activations.
        growth: factor by which the encoder grows; 1 for layers whose outputs are bounded.
    """

    target: Tensor
    length: float
    growth: float = _GROWTHS[0]

    @cached_property
    def _reference(self) -> tuple[Tensor, float]:
        """The target activations divided by their standard deviation, and their median squared pairwise distance."""
        rows = self.target[:_MOST] / self._scale
        return rows, median_distance(rows)

    @cached_property
    def _scale(self) -> Tensor:
        """The standard deviation of the target activations, at least 1e-12."""
        scale: Tensor = self.target.std().clamp_min(1e-12)
        return scale

    def factor(self, step: int) -> float:
        """Return the factor by which activations should exceed the target activations at a step (counted from 0)."""
        return 1 + (self.growth - 1) * min(1.0, step / _STEPS)

    def derivative(self, activations: Tensor, step: int) -> Tensor:
        """Return the forged derivative for a batch of activations (n, ...), n >= 2; `step` is counted from 0."""
        reference, width = self._reference
        found = (activations / (self._scale * self.factor(step))).detach().requires_grad_()
        (slope,) = torch.autograd.grad(discrepancy(found, reference, width), found)
        length = self.length / max(1.0, step / _STEPS)
        sent: Tensor = slope * (length * activations.norm() / slope.norm().clamp_min(1e-30))
        return sent


def tune_hijacker(target: Tensor, is_bounded: bool, error: Callable[[Hijacker], float]) -> Hijacker:
    """Return the `Hijacker` whose settings work best against clients that the server simulates from the recipe.

    Derivatives that are too short don't prevail over the clients' own loss, and too long ones let training diverge.

    Args:
        target: (m, ...), activations of public samples, computed by the server's encoder.
        is_bounded: whether the clients' layers can't grow, e.g. because they end with a sigmoid.
        error: function that simulates an attack and returns the error of the activations; NaN if training diverged.
    """
    growth, tried = 1.0 if is_bounded else _GROWTHS[0], dict[tuple[float, float], float]()

    def try_lengths(lengths: Iterable[float], growth: float) -> tuple[float, float]:
        """Evaluate these derivative lengths, and return the best (length, growth) tried so far."""
        for length in lengths:
            found = error(Hijacker(target, length, growth))
            tried[length, growth] = found if found == found else math.inf
        return min(tried, key=lambda each: tried[each])

    length, _ = try_lengths(_LENGTHS, growth)
    length, _ = try_lengths([length / _FINER, length * _FINER], growth)
    if not is_bounded:
        length, growth = try_lengths([length, length / _FINER], _GROWTHS[1])
    return Hijacker(target, length, growth)
