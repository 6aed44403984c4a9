"""Gives any optimizer the memory for which the rule holds.

Without momentum, a tuned rate is near the edge of stability, and no longer step is possible, however little noise it
has. Momentum spreads each gradient over many steps, which moves that edge. It also makes the agreement of all
optimizers comparable. So only a share p of an optimizer's step u is taken at once, and the rest waits in a buffer b:

    p = max(1 / g^2, min(1, (1 / 7) / the share of the optimizer's step that the newest gradient makes))
    taken = p * u + 0.1 * b
    b <- b + u - taken

Each step is taken whole in the end, so the learning rate keeps its meaning. Adam's usual betas have p = 1, and need no
buffer. The direct share damps an oscillation, as in Nesterov's momentum. At a gain of 1, nothing waits, since
momentum that no longer step needs only slows the start of a training, and lets the networks of a GAN circle.

A long memory has the opposite fault: with fewer steps, it would cover more of the training. So each of the `betas`
becomes beta^g, but is not cut below 0.95. An optimizer whose steps grow by themselves keeps its betas, since a shorter
memory would end that warm-up too soon.

Source: the mix of a direct share and a moving average is from Ma and Yarats, "Quasi-hyperbolic momentum and Adam for
deep learning", ICLR 2019.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from quorate.core.precision import widen
from quorate.programs.scaling import constants


def find_direct_share(newest_share: float) -> float:
    """Return the share of an optimizer's step that is taken at once; 1 if it has momentum enough."""
    limit = constants.FITTED.newest_share
    return limit / newest_share if newest_share > limit else 1.0


def find_least_share(gain: float) -> float:
    """Return the share of a step that need not wait, whatever the optimizer, since the gain is low."""
    return 1 / max(1.0, gain) ** 2


def find_momentum(own: float, direct_shares: Sequence[float]) -> float:
    """Return the share of a step that the next one repeats, given that of the optimizer alone."""
    return max(own, constants.FITTED.momentum) if min(direct_shares, default=1.0) < 1 else own


def spread_step(weights: Tensor, before: Tensor, waiting: Tensor, direct_share: float, factor: float) -> None:
    """Replace the step that an optimizer has just made by `factor` times the part that is due, in place.

    Args:
        before: The weights before that step.
        waiting: The buffer, in at least float32.
    """
    before = widen(before)
    step = widen(weights) - before
    taken = step.mul(direct_share).add_(waiting, alpha=1 - constants.FITTED.momentum)
    weights.copy_(taken.mul_(factor).add_(before))
    # What weights of 16 bits can't hold stays in the buffer.
    waiting.add_(step).sub_(widen(weights) - before, alpha=1 / factor)


def shorten_betas(betas: Sequence[float], gain: float) -> tuple[float, ...]:
    """Return the decays with which running means forget by the clock."""
    return tuple(max(each**gain, min(each, constants.FITTED.least_beta)) for each in betas)
