"""The fitted numbers of the rule; `benchmarks.slow_links.panel` switches them off, on the workloads named here."""

from __future__ import annotations

from dataclasses import dataclass

LARGEST_BOOST = 32.0
"""The limit of any factor of the learning rate, which a server's messages also have."""
FRESH_AGE = 2.0
"""The age of changes, in steps, on a fast link: two fragments, each merged after one step."""
CORRELATION_GROWTH = 0.4
"""The power of their age by which the correlation of changes grows."""
LONGEST_SKEWED_CYCLE = 2
"""The longest cycle of workers with different data that can't share their gradients."""


@dataclass(frozen=True)
class Constants:
    """The numbers of the equations in this package's docstring.

    Args:
        memory: The share of the correlation that a round keeps. `spelling` ends worse without it.
        drift: The risk of a change that is one step old, in the first step. Without it, `inpainter` ends worse.
        caution: The factor of the whole risk. A tuned rate is barely stable, so `cloze` ends worse without it.
        lookahead: The steps of one machine by which gradients are computed ahead. `quantiles` ends worse without.
        newest_share: The most that one gradient may contribute to a step at once. `strips` ends worse with more.
        momentum: The decay of the rest of such a step; that of Adam's default, on which all others were fitted.
            `classifier` ends worse with 0.5.
        least_beta: The shortest memory to which the gain cuts `betas`. `lion-classifier` ends later and worse without.
        fixed_length: The share of the correlation that counts for steps of a fixed length. These keep moving weights
            whose gradient has vanished, alike on all workers, so that `spelling` would gain next to nothing.
        explosion: Times the usual squared length of a change, from which on the rate is halved. Without that,
            `hot-classifier` diverges.
        averaged_power: The power of the gain that averaged gradients earn, which have no lookahead.
    """

    memory: float = 0.8
    drift: float = 0.38
    caution: float = 1.5
    lookahead: float = 1.0
    newest_share: float = 1 / 7
    momentum: float = 0.9
    least_beta: float = 0.95
    fixed_length: float = 0.5
    explosion: float = 4.0
    averaged_power: float = 0.75


FITTED = Constants()
"""Read as `constants.FITTED`, so that a benchmark can switch one of them off."""
