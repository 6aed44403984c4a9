"""Accounting: the epsilon of many releases together, as the package `dp-accounting` computes it.

Epsilon depends on how clients are sampled, and on what "neighbouring" means:

- Poisson sampling (each client is in the round with the same probability, independently): privacy loss distributions
  (PLD), for data sets that differ by one client's presence. This gives the smallest epsilon.
- A cohort of fixed size, drawn at random: Renyi differential privacy after Wang, Balle and Kasiviswanathan (AISTATS
  2019), for data sets in which one client is replaced by another one. That moves the sum by up to twice the clipping
  norm, so that the same noise counts half.
- No sampling at random: PLD of the Gaussian mechanism, without any amplification, for a client's presence.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Literal, NamedTuple

from quorate.core.errors import RecipeError
from quorate.core.extras import install_command

Sampling = Literal["none", "poisson", "fixed"]


class Release(NamedTuple):
    """One use of a client's data: a noisy sum to which the client may have contributed.

    Args:
        noise_multiplier: standard deviation of the noise, in multiples of the clipping norm.
        sampling: how it was decided who contributes. "none": the client did; "poisson": each one by itself, with the
            probability `drawn / among`; "fixed": `drawn` of `among` clients, every subset being equally likely.
        drawn: number of clients, expected or exact.
        among: number of clients that could be drawn.
    """

    noise_multiplier: float
    sampling: Sampling = "none"
    drawn: float = 1
    among: int = 1


_PLAIN = Release(1.0)
_INTERVAL, _FINE_TO = 1e-4, 0.5  # of privacy losses, for noise multipliers from 0.5 on
_LEAST_NOISE = 0.3  # below, epsilon is meaningless, and slow to compute


def normalized(releases: Mapping[Release, float]) -> dict[Release, float]:
    """Return the same privacy loss with all releases without sampling as a number, maybe fractional, of `Release(1)`.

    Gaussian mechanisms compose exactly: the inverse squares of their noise multipliers add up.
    """
    found = dict[Release, float]()
    for release, count in releases.items():
        if release.sampling == "none" or release.drawn >= release.among:
            noise = release.noise_multiplier
            release, count = _PLAIN, count / noise**2 if noise else math.inf * bool(count)
        if count:
            found[release] = found.get(release, 0) + count
    return found


def epsilon(releases: Mapping[Release, float], delta: float) -> float:
    """Return the epsilon of releases together, by their number; inf if one of them had no noise.

    If cohorts of fixed size are among them, all releases are accounted for data sets in which a client is replaced.

    Args:
        delta: of (epsilon, delta)-differential privacy.

    Raises:
        RecipeError: if `dp-accounting` is not installed.
    """
    used = normalized(releases)
    if math.inf in used.values() or any(release.noise_multiplier == 0 for release in used):
        return math.inf
    return _epsilon(tuple(sorted(used.items())), delta) if used else 0.0


@lru_cache(maxsize=1024)
def _epsilon(used: tuple[tuple[Release, float], ...], delta: float) -> float:
    accounting = import_accounting()
    relations = accounting.NeighboringRelation
    fixed = {release: count for release, count in used if release.sampling == "fixed"}
    others = {release: count for release, count in used if release.sampling != "fixed"}
    if others.keys() == {_PLAIN} and not fixed:  # the exact solution: distributions are slow for a large epsilon
        return float(accounting.get_epsilon_gaussian(others[_PLAIN] ** -0.5, delta))
    if not fixed:
        return _by_pld(others, delta, relations.ADD_OR_REMOVE_ONE)
    # A replaced client moves a sum by 2 clipping norms: for RDP, dp-accounting wants the noise in multiples of that.
    accountant = accounting.rdp.RdpAccountant(neighboring_relation=relations.REPLACE_ONE)
    for release, count in fixed.items():
        gaussian = accounting.GaussianDpEvent(release.noise_multiplier / 2)
        event = accounting.SampledWithoutReplacementDpEvent(release.among, math.ceil(release.drawn), gaussian)
        accountant.compose(event, int(count))
    if plain := others.pop(_PLAIN, 0):
        accountant.compose(accounting.GaussianDpEvent(plain**-0.5 / 2))
    if not others:
        return float(accountant.get_epsilon(delta))
    return float(accountant.get_epsilon(delta / 2)) + _by_pld(others, delta / 2, relations.REPLACE_ONE)


def _by_pld(releases: Mapping[Release, float], delta: float, relation: Any) -> float:
    """Return what `dp_accounting.pld.PLDAccountant` does; the distribution of a single release is computed once."""
    composed, single = None, [Release(n**-0.5) if each == _PLAIN else each for each, n in releases.items()]
    # Losses grow with the inverse square of the noise: equal steps would take minutes for little of it.
    interval = _INTERVAL * max(1.0, *((_FINE_TO / each.noise_multiplier) ** 2 for each in single))
    for (release, count), first in zip(releases.items(), single, strict=True):
        one = _distribution(first, relation, interval)
        several = one if release == _PLAIN else one.self_compose(int(count))
        composed = several if composed is None else composed.compose(several)
    return float(composed.get_epsilon_for_delta(delta)) if composed is not None else 0.0


@lru_cache(maxsize=16)
def _distribution(release: Release, relation: Any, interval: float) -> Any:
    """Return the privacy loss distribution of a release."""
    import_accounting()
    from dp_accounting.pld.privacy_loss_distribution import from_gaussian_mechanism

    return from_gaussian_mechanism(
        release.noise_multiplier,
        value_discretization_interval=interval,
        sampling_prob=min(1.0, release.drawn / release.among),
        neighboring_relation=relation,
    )


def import_accounting() -> Any:
    """Return the package `dp_accounting`, with its accountant `rdp`.

    Raises:
        RecipeError: if it is not installed.
    """
    try:
        import dp_accounting.rdp
    except ImportError as error:
        raise RecipeError(
            "differential privacy needs the package `dp-accounting`, which is not installed",
            install_command("differential-privacy"),
        ) from error
    return dp_accounting


def largest_epsilon(spent: Mapping[str, Mapping[Release, float]], delta: float) -> tuple[float, str]:
    """Return the largest epsilon of several clients, and the name of its client; (0, "") without clients.

    If they differ in how their data were sampled, then only the epsilon of three is computed: of those with the largest
    sum of rate^2 exp(noise^-2), which orders them in the limit of many releases.

    Source: Bu, Dong, Long and Su, "Deep learning with Gaussian differential privacy", Harvard Data Science Review 2020,
    corollary 4.

    Args:
        spent: the releases of each client, normalized.
    """
    worst = dict[frozenset[tuple[Release, float]], tuple[float, str]]()
    for client, releases in spent.items():
        sampled = frozenset(item for item in releases.items() if item[0] != _PLAIN)
        worst[sampled] = max(worst.get(sampled, (-1.0, "")), (releases.get(_PLAIN, 0.0), client))

    def cost(sampled: frozenset[tuple[Release, float]]) -> float:
        costs = (
            count * (each.drawn / each.among) ** 2 * math.exp(min(700, (each.noise_multiplier or 1e-9) ** -2))
            for each, count in sampled
        )
        return worst[sampled][0] + sum(costs)

    chosen = [worst[sampled][1] for sampled in sorted(worst, key=cost, reverse=True)[:3]]
    return max(((epsilon(spent[client], delta), client) for client in chosen), default=(0.0, ""))


def possible_repetitions(
    spent: Mapping[Release, float], releases: Mapping[Release, float], most: int, delta: float, limit: float
) -> int:
    """Return how often releases can be repeated, `most` times at most, before epsilon exceeds a limit.

    Args:
        spent: releases before.
    """

    def fits(times: int) -> bool:
        return epsilon(total(spent, releases, times), delta) <= limit

    low, high = 0, min(4, most)  # `low` fits, unless it is 0
    while fits(high):  # far beyond the limit, distributions are long, and slow to compose
        if high == most:
            return most
        low, high = high, min(4 * high, most)
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (middle, high) if fits(middle) else (low, middle)
    return low


def total(spent: Mapping[Release, float], more: Mapping[Release, float], times: int = 1) -> dict[Release, float]:
    """Return the sum of releases, normalized."""
    found = normalized(spent)
    for release, count in normalized(more).items():
        found[release] = found.get(release, 0) + times * count
    return found


def noise_for(target: float, release: Release, times: int, delta: float) -> float:
    """Return the smallest noise multiplier, to 1 %, with which repeated releases have a certain epsilon, or less.

    Args:
        target: epsilon.
        release: its own noise multiplier is ignored.
    """

    def fits(noise: float) -> bool:
        return epsilon({release._replace(noise_multiplier=noise): times}, delta) <= target

    high = 1.0
    while not fits(high):
        high *= 2
    while high > _LEAST_NOISE and fits(high / 2):
        high /= 2
    low = high / 2
    while high > 1.01 * low:
        middle = math.sqrt(low * high)
        low, high = (low, middle) if fits(middle) else (middle, high)
    return high
