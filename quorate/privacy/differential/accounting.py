"""Accounting: the epsilon of many releases together, as the package `dp-accounting` computes it.

Epsilon depends on how clients are sampled, and on what "neighbouring" means:

- Poisson sampling (each client is in the round with the same probability, independently): privacy loss distributions
  (PLD), for data sets that differ by one client's presence. This gives the smallest epsilon.
- A cohort of fixed size, drawn at random: Renyi differential privacy after Wang, Balle and Kasiviswanathan (AISTATS
  2019), for data sets in which one client is replaced by another one. That moves the sum by up to twice the clipping
  norm, so that the same noise counts half.
- No sampling at random: PLD of the Gaussian mechanism, without any amplification, for a client's presence.

All three bound the difference to a run in which one client's updates are zero, which is what a reported epsilon claims.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, Literal, NamedTuple

from quorate.core.errors import RecipeError
from quorate.core.extras import install_command
from quorate.core.library_versions import require_supported

Sampling = Literal["none", "poisson", "fixed"]


class Release(NamedTuple):
    """One use of a client's data: a noisy sum to which the client may have contributed.

    Args:
        noise_multiplier: standard deviation of the noise, in multiples of the clipping norm.
        sampling: how the contributors were chosen. "none": no sampling, the client contributed; "poisson": each client
            independently, with probability `drawn / among`; "fixed": `drawn` of `among` clients, every subset being
            equally likely.
        drawn: number of sampled clients, expected or exact.
        among: number of clients that could be drawn.
    """

    noise_multiplier: float
    sampling: Sampling = "none"
    drawn: float = 1
    among: int = 1


_PLAIN = Release(1.0)
_INTERVAL, _FINE_TO = 1e-4, 0.5  # of privacy losses, for noise multipliers from 0.5 on
_COARSEST = 2**-6
_RESOLUTION = 0.15  # of the standard deviation of a release's privacy loss
_LEVELS = 384  # the noise multipliers that `find_noise` tries between one and its double
_MOST_NOISE = 1e6
_LEAST_NOISE = 0.3  # below, epsilon is meaningless, and slow to compute
_NO_NOISE = 1e-3  # below, epsilon is in the hundred thousands
_ORDERS = (2, 3, 4, 5, 6, 8, 10, 12, 16, 24, 32, 64)  # of Renyi divergences; integers are quick to compute


def normalize_releases(releases: Mapping[Release, float]) -> dict[Release, float]:
    """Merge all releases without sampling into one count, maybe fractional, of `Release(1)` with equal privacy loss.

    Gaussian mechanisms compose exactly: the inverse squares of their noise multipliers add up.
    """
    found = dict[Release, float]()
    for release, count in releases.items():
        if release.sampling == "none" or release.drawn >= release.among:
            noise = release.noise_multiplier
            release, count = _PLAIN, count / noise**2 if noise else math.inf if count else 0
        if count:
            found[release] = found.get(release, 0) + count
    return found


def epsilon(releases: Mapping[Release, float], delta: float) -> float:
    """Return the total epsilon of releases, given as a count for each `Release`; inf if one of them had no noise.

    If cohorts of fixed size are among them, all releases are accounted for data sets in which a client is replaced.

    Args:
        delta: the delta of (epsilon, delta)-differential privacy.

    Raises:
        RecipeError: if `dp-accounting` is not installed.
    """
    used = normalize_releases(releases)
    if math.inf in used.values() or any(release.noise_multiplier == 0 for release in used):
        return math.inf
    return _epsilon(tuple(sorted(used.items())), delta) if used else 0.0


@lru_cache(maxsize=1024)
def _epsilon(used: tuple[tuple[Release, float], ...], delta: float) -> float:
    """Compute the epsilon of normalized releases: exactly if unsampled, by PLD if Poisson, by RDP for fixed cohorts."""
    accounting = import_accounting()
    relations = accounting.NeighboringRelation
    fixed = {release: count for release, count in used if release.sampling == "fixed"}
    others = {release: count for release, count in used if release.sampling != "fixed"}
    if others.keys() == {_PLAIN} and not fixed:  # the exact solution: distributions are slow for a large epsilon
        return float(accounting.get_epsilon_gaussian(others[_PLAIN] ** -0.5, delta))
    if not fixed:
        return _epsilon_by_pld(others, delta, relations.ADD_OR_REMOVE_ONE)
    # A replaced client moves a sum by 2 clipping norms: for RDP, dp-accounting wants the noise in multiples of that.
    accountant = accounting.rdp.RdpAccountant(neighboring_relation=relations.REPLACE_ONE)
    for release, count in fixed.items():
        gaussian = accounting.GaussianDpEvent(release.noise_multiplier / 2)
        event = accounting.SampledWithoutReplacementDpEvent(release.among, math.ceil(release.drawn), gaussian)
        accountant.compose(event, math.ceil(count))
    if plain := others.pop(_PLAIN, 0):
        accountant.compose(accounting.GaussianDpEvent(plain**-0.5 / 2))
    if not others:
        return float(accountant.get_epsilon(delta))
    return float(accountant.get_epsilon(delta / 2)) + _epsilon_by_pld(others, delta / 2, relations.REPLACE_ONE)


def _epsilon_by_pld(releases: Mapping[Release, float], delta: float, relation: Any, finest: float = _INTERVAL) -> float:
    """Compute epsilon as `dp_accounting.pld.PLDAccountant` does, but with each release's distribution cached."""
    composed, single = None, [Release(n**-0.5) if each == _PLAIN else each for each, n in releases.items()]
    if any(each.noise_multiplier < _NO_NOISE for each in single):  # distributions overflow: ignore the sampling
        precision = sum(count / release.noise_multiplier**2 for release, count in releases.items())
        sensitivity = 2 if relation == import_accounting().NeighboringRelation.REPLACE_ONE else 1
        return float(import_accounting().get_epsilon_gaussian(precision**-0.5 / sensitivity, delta))
    # Losses grow with the inverse square of the noise: equal steps would take minutes for little of it.
    interval = finest * max(1.0, *((_FINE_TO / each.noise_multiplier) ** 2 for each in single))
    for (release, count), first in zip(releases.items(), single, strict=True):
        one = _distribution(first, relation, interval)
        several = one if release == _PLAIN else one.self_compose(math.ceil(count))
        composed = several if composed is None else composed.compose(several)
    return float(composed.get_epsilon_for_delta(delta)) if composed is not None else 0.0


def bound_epsilon(releases: Mapping[Release, float], delta: float) -> float:
    """Return an upper bound of `epsilon` that is within about 0.3 % of it, and many times faster.

    The distributions are pessimistic on any grid, and their time is inverse to its interval. Rounding adds about
    interval² / 6 to the variance of each release's privacy loss, so the interval follows the mean variance.
    """
    used = normalize_releases(releases)
    if used.keys() <= {_PLAIN} or _upper_bound(used, delta) == math.inf:
        return epsilon(used, delta)
    return _bound_epsilon(tuple(sorted(used.items())), delta)


@lru_cache(maxsize=1024)
def _bound_epsilon(used: tuple[tuple[Release, float], ...], delta: float) -> float:
    variance = sum(count * _renyi_divergences(release)[0] for release, count in used)  # nearly that of order 2
    distributions = sum(1 if release == _PLAIN else count for release, count in used)
    interval = min(_COARSEST, max(_INTERVAL, _RESOLUTION * math.sqrt(variance / distributions)))
    relation = import_accounting().NeighboringRelation.ADD_OR_REMOVE_ONE
    return _epsilon_by_pld(dict(used), delta, relation, 2 ** math.floor(math.log2(interval)))


def find_noise(
    spent: Mapping[Release, float], release: Release, times: float, delta: float, limit: float
) -> float | None:
    """Return the least noise multiplier, to 0.2 %, with which `bound_epsilon` stays within a limit; None if none does.

    Args:
        spent: the releases made so far.
        release: the release that is repeated; its own noise multiplier is ignored.
    """

    def find_excess(level: int) -> float:
        planned = total(spent, {release._replace(noise_multiplier=_to_noise(level)): times})
        return math.log(max(bound_epsilon(planned, delta), 1e-12) / limit)

    high = 3 * _LEVELS  # large multipliers are quick to try
    while find_excess(high) > 0:
        if _to_noise(high) > _MOST_NOISE:
            return None
        high += 2 * _LEVELS
    low = high - _LEVELS
    is_exact = total(spent, {release._replace(noise_multiplier=1.0): times}).keys() <= {_PLAIN}  # and so never slow
    while find_excess(low) <= 0:
        if _to_noise(low) < (_NO_NOISE if is_exact else _LEAST_NOISE):
            return _to_noise(low)
        high = low
        low -= _LEVELS
    while high - low > 1:  # the logarithm of epsilon is nearly linear in the level
        above = find_excess(low)
        guess = low + (high - low) * above / (above - find_excess(high))
        middle = min(high - 1, max(low + 1, math.floor(guess)))
        if find_excess(middle) > 0:
            low = middle
        else:
            high = middle
    return _to_noise(high)


def _to_noise(level: int) -> float:
    return float(f"{2 ** (level / _LEVELS):.4g}")


@lru_cache(maxsize=64)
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
    require_supported("privacy budgets", "dp-accounting")
    try:
        import dp_accounting.rdp
    except ImportError as error:
        raise RecipeError(
            "differential privacy needs the package `dp-accounting`, which is not installed",
            install_command("differential-privacy"),
        ) from error
    return dp_accounting


def largest_epsilon(spent: Mapping[str, Mapping[Release, float]], delta: float) -> tuple[float, str]:
    """Return the largest epsilon among several clients, and that client's name; (0, "") without clients.

    A client is skipped only if it can't exceed the largest epsilon found so far: its releases are a subset of another
    client's, or a quick upper bound is below that epsilon.

    Args:
        spent: the releases of each client, normalized.
    """
    worst = dict[frozenset[tuple[Release, float]], tuple[float, str]]()
    for client, releases in spent.items():
        sampled = frozenset(item for item in releases.items() if item[0] != _PLAIN)
        worst[sampled] = max(worst.get(sampled, (-1.0, "")), (releases.get(_PLAIN, 0.0), client))
    bounds = {
        client: _upper_bound(spent[client], delta) if len(worst) > 1 else math.inf for _, client in worst.values()
    }
    largest, computed = (0.0, ""), list[Mapping[Release, float]]()
    for client in sorted(bounds, key=lambda each: (bounds[each], sum(spent[each].values()), each), reverse=True):
        if bounds[client] < largest[0]:
            break
        own = spent[client]
        if not any(all(count <= other.get(each, 0) for each, count in own.items()) for other in computed):
            largest = max(largest, (epsilon(own, delta), client))
            computed.append(own)
    return largest


def is_within(releases: Mapping[Release, float], delta: float, limit: float) -> bool:
    """Return whether the epsilon of releases is at most a limit; it is computed only if a quick bound is above it."""
    return _upper_bound(releases, delta) <= limit or epsilon(releases, delta) <= limit


def _upper_bound(releases: Mapping[Release, float], delta: float) -> float:
    """Return an upper bound of the epsilon of releases, by Renyi differential privacy; inf if there is no quick one."""
    used = normalize_releases(releases)
    if math.inf in used.values() or any(each.sampling == "fixed" or not each.noise_multiplier for each in used):
        return math.inf
    if not used:
        return 0.0
    divergences = sum(count * _renyi_divergences(release) for release, count in used.items())
    return float(import_accounting().rdp.compute_epsilon(_ORDERS, divergences, delta)[0])


@lru_cache(maxsize=4096)
def _renyi_divergences(release: Release) -> Any:
    """Return the Renyi divergences of a release with Poisson sampling or none, one for each of `_ORDERS`."""
    accounting = import_accounting()
    gaussian = accounting.GaussianDpEvent(release.noise_multiplier)
    event = accounting.PoissonSampledDpEvent(release.drawn / release.among, gaussian)
    return accounting.rdp.RdpAccountant(_ORDERS).compose(event).rdp


def possible_repetitions(
    spent: Mapping[Release, float],
    releases: Mapping[Release, float],
    most: int,
    delta: float,
    limit: float,
    compute: Callable[[Mapping[Release, float], float], float] | None = None,
) -> int:
    """Return how many more times releases can be repeated, up to `most`, before epsilon exceeds a limit.

    Args:
        spent: the releases made so far.
        compute: the function for epsilon; None: `epsilon`.
    """

    def fits(times: int) -> bool:
        """Return whether epsilon stays within the limit after `times` repetitions."""
        return (compute or epsilon)(total(spent, releases, times), delta) <= limit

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
    """Return the normalized counts of the `spent` releases plus `times` repetitions of `more`."""
    found = normalize_releases(spent)
    for release, count in normalize_releases(more).items():
        found[release] = found.get(release, 0) + times * count
    return found


def noise_for(target: float, release: Release, times: int, delta: float) -> float:
    """Return the smallest noise multiplier, to 1 %, that keeps `times` repeated releases within a target epsilon.

    Args:
        target: the largest acceptable epsilon.
        release: the release that is repeated; its own noise multiplier is ignored.
    """

    def fits(noise: float) -> bool:
        """Return whether a noise multiplier keeps epsilon within the target."""
        return epsilon({release._replace(noise_multiplier=noise): times}, delta) <= target

    return _search_noise(fits)


def _search_noise(fits: Callable[[float], bool]) -> float:
    """Return the smallest noise multiplier that fits, to 1 %."""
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
