"""The epsilon of noisy releases together, by `dp-accounting` alone."""

from collections import Counter
from functools import cache, reduce
from math import comb
from typing import NamedTuple

from dp_accounting.pld import privacy_loss_distribution as pld

_TOLERANCE = 1.005  # for the discretisation of privacy losses


class Release(NamedTuple):
    """A Gaussian mechanism.

    Args:
        noise: standard deviation, in multiples of what one sample can change.
        rate: with which each sample is drawn, by Poisson sampling.
        samples: of the person who has the most.
    """

    noise: float
    rate: float = 1.0
    samples: int = 1


@cache
def _distribution(release, interval):
    noise, rate, samples = release
    if rate == 1:
        return pld.from_gaussian_mechanism(noise, samples, value_discretization_interval=interval)
    if samples == 1:
        return pld.from_gaussian_mechanism(noise, sampling_prob=rate, value_discretization_interval=interval)
    drawn = range(samples + 1)
    binomial = [comb(samples, each) * rate**each * (1 - rate) ** (samples - each) for each in drawn]
    return pld.from_mixture_gaussian_mechanism(noise, list(drawn), binomial, value_discretization_interval=interval)


def epsilon(releases, delta, interval):
    """Return an upper bound of the epsilon of releases, which is tighter with a smaller interval of privacy losses."""
    parts = [_distribution(each, interval).self_compose(count) for each, count in Counter(releases).items()]
    return reduce(lambda first, second: first.compose(second), parts).get_epsilon_for_delta(delta) if parts else 0.0


def excess(releases, delta, limit):
    """Return the epsilon of releases if it exceeds a limit, else None; cheap bounds are tried first."""
    for interval in (0.1, 0.005):
        if (found := epsilon(releases, delta, interval)) <= limit * _TOLERANCE:
            return None
    return found
