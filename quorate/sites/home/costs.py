"""What messages cost a site in differential privacy, and the epsilon of many of them together.

The site counts what it sends, whatever the server's ledger says. It claims no amplification by the server's sampling of
clients, as it can't verify that sampling, and the server knows whom it has drawn.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from quorate.core.settings import PrivacySettings
from quorate.privacy.differential.accounting import Release, import_accounting, normalize_releases
from quorate.privacy.differential.ledger import Charge, Unit
from quorate.privacy.differential.tree_noise import sensitivity

_LEAST_SAMPLED_NOISE = 0.1  # below it, sampling is ignored: the loss distribution would take minutes to compute
_GAUSSIAN = Release(1.0)


class Cost(NamedTuple):
    """Noisy releases of one kind.

    Args:
        unit: What the noise hides: the whole site ("client"), or one person ("example").
        release: The mechanism.
        times: The number of releases; it may be fractional if there is no sampling.
    """

    unit: Unit
    release: Release
    times: float


def cost_of_charge(charge: Charge, samples_per_person: int) -> Cost:
    """Return the cost of noise that the site adds itself.

    A person with k samples moves a sum by up to k clipping norms, and is in a batch if any of the k samples is. The
    mechanism with that sensitivity and rate dominates the true one (Choquette-Choo, Ganesh, Steinke and Thakurta,
    "Privacy amplification for matrix mechanisms", ICLR 2024, section 4).

    Args:
        samples_per_person: The largest number of samples that belong to one person.
    """
    release, k = charge.release, max(1, samples_per_person)
    if charge.unit == "client":
        return Cost("client", Release(release.noise_multiplier), charge.times)
    noise = release.noise_multiplier / k
    if release.sampling != "poisson" or noise < _LEAST_SAMPLED_NOISE:
        return Cost("example", Release(noise), charge.times)
    drawn = release.drawn if k == 1 else release.among * (1 - (1 - release.drawn / release.among) ** k)
    return Cost("example", Release(noise, "poisson", drawn, release.among), charge.times)


def server_adds_noise(privacy: PrivacySettings) -> bool:
    """Return whether a recipe leaves noise to the server."""
    return privacy.noise_multiplier > 0 and privacy.noise in ("central", "tree")


def cost_of_updates(privacy: PrivacySettings, updates: int, rounds: int, synchronous: bool) -> Cost:
    """Return the cost of a training run's first `updates` updates under site-level noise, whoever adds it.

    Args:
        rounds: The number of rounds of the training.
        synchronous: Whether each update goes into the sum of its own round. If not, they may all go into one.
    """
    times = float(updates)
    if privacy.noise == "tree" and updates:
        # Consecutive rounds from the first one on share the most nodes of the tree, and so cost most.
        taken_part = [each % rounds if synchronous else 0 for each in range(updates)]
        times = sensitivity(taken_part, rounds) ** 2
    return Cost("client", Release(privacy.noise_multiplier), times)


def is_synchronous(program: Mapping[str, object]) -> bool:
    """Return whether a recipe's [program] puts each update into the sum of the round that asked for it."""
    return program.get("name") == "federated" and program.get("late", "drop") == "drop"


def compose(costs: Iterable[Cost]) -> dict[Release, float]:
    """Combine costs into counts by `Release`, whose epsilon is that of all costs together.

    Noise that hides a site is calibrated to the difference between an update and none. One person can turn an update
    into the opposite one, which is twice as far. So when it is composed with noise that hides people, it counts at half
    its strength.
    """
    spent = [each for each in costs if each.times]
    of_people = any(each.unit == "example" for each in spent)
    found = dict[Release, float]()
    for each in spent:
        release = each.release
        if each.unit == "client" and of_people:
            release = Release(release.noise_multiplier / 2)
        for kind, count in normalize_releases({release: each.times}).items():
            found[kind] = found.get(kind, 0) + count
    return found


def cost_of_epsilon(epsilon: float, delta: float) -> Cost:
    """Return the cost of one Gaussian mechanism that has a given epsilon."""
    deviation = float(import_accounting().get_sigma_gaussian(epsilon, delta))
    return Cost("client", _GAUSSIAN, (1 - 1e-9) / deviation**2)  # rounding must not take it above a limit
