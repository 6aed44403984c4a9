"""What a party has spent of its epsilon, and how much noise the rest needs."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from math import ceil, e, expm1, sqrt
from pathlib import Path

from quorate.core.errors import RunError
from quorate.loops.privacy.guarantee import Guarantee
from quorate.privacy.differential import accounting
from quorate.privacy.differential.accounting import Release
from quorate.privacy.differential.ledger import Charge, Ledger

_PREPARATION = 0.1  # of the inverse variance that epsilon allows; the training then needs 5 % more noise
_LEAST_REST = 0.02  # of epsilon; it would need fifty times the noise
_WASTE = 2.0  # times the least possible noise, from which on a batch is too small
_STEP = 1.01  # between two noise multipliers that are tried
_PEOPLE = "/people"


class Account:
    """A party's open ledger. A charge is on the disk before the noisy sum that it pays for leaves the party.

    Args:
        name: That of the party.
        stack: Closes the ledger.

    Raises:
        QuorateError: If the ledger is damaged or in use, or its epsilon is for another unit.
    """

    def __init__(self, path: Path, name: str, settings: Guarantee, stack: ExitStack) -> None:
        self.path = path
        self._settings = settings
        self._ledger = stack.enter_context(Ledger(path))
        self._run = secrets.token_hex(8)  # so that no charge is taken for the repetition of an earlier one
        self._charges = 0
        self._client = name + _PEOPLE if settings.has_people else name
        other = name if settings.has_people else name + _PEOPLE
        if self._ledger.spent_releases(other, "example"):
            raise RunError(
                f"`{path}` has recorded runs {'without' if settings.has_people else 'with'} `people`, whose epsilon"
                f" does not hold for each {settings.unit}",
                "declare `people` as in those runs; if the data are new, name another file as `ledger`",
            )

    def _get_releases(self) -> dict[Release, float]:
        return self._ledger.spent_releases(self._client, "example")

    def compute_epsilon(self) -> float:
        """Return the epsilon of all that the ledger has recorded."""
        return accounting.epsilon(self._get_releases(), self._settings.delta)

    def describe(self, is_quick: bool = False) -> str:
        """Return that in words; a quick value may be slightly too high, and is only for a run within its limit."""
        settings = self._settings
        if is_quick:
            spent = min(settings.epsilon, accounting._estimate_epsilon(self._get_releases(), settings.delta))
        else:
            spent = self.compute_epsilon()
        return f"this party has spent epsilon {spent:.3g} of {settings.epsilon:g}"

    def make_refusal(self, what: str) -> RunError:
        """Return the error for something that does not fit into a party's budget."""
        return RunError(
            f"too little of `epsilon` is left for {what}: {self.describe()}, by its ledger `{self.path}`",
            "raise `epsilon` at all parties, since it limits all runs on these data together; if the data are new,"
            " name another file as `ledger`",
        )

    def choose_noise(self, release: Release, times: int, reserve: Mapping[Release, float]) -> float | None:
        """Return the noise multiplier with which some releases spend the rest; None if next to nothing is left."""
        settings = self._settings
        spent = accounting.total(self._get_releases(), reserve)
        if spent and accounting._estimate_epsilon(spent, settings.delta) > (1 - _LEAST_REST) * settings.epsilon:
            return None

        def fits(compute: Callable[[dict[Release, float], float], float], noise: float) -> bool:
            planned = accounting.total(spent, {release._replace(noise_multiplier=noise): times})
            return compute(planned, settings.delta) <= settings.epsilon

        # Each exact value takes about a second, so an upper bound does most of the search.
        noise = accounting._search_noise(partial(fits, accounting._estimate_epsilon))
        while fits(accounting.epsilon, noise / _STEP):
            noise /= _STEP
        return noise

    def count_possible(self, release: Release, most: int, reserve: Mapping[Release, float] | None = None) -> int:
        """Return how many of some releases fit into the rest."""
        settings = self._settings
        spent = accounting.total(self._get_releases(), reserve or {})
        if accounting.epsilon(accounting.total(spent, {release: most}), settings.delta) <= settings.epsilon:
            return most
        return accounting.possible_repetitions(spent, {release: 1}, most, settings.delta, settings.epsilon)

    def charge(self, release: Release) -> None:
        """Record a release, and return once that is on the disk."""
        self._ledger.begin(self._run, [self._client])
        self._ledger.charge(self._run, self._charges, 0, [Charge(release, (self._client,), unit="example")])
        self._charges += 1


def find_least_noise(settings: Guarantee) -> float:
    """Return the noise multiplier of a single sum over all rows that spends the whole epsilon."""
    return float(accounting.import_accounting().get_sigma_gaussian(settings.epsilon, settings.delta))


def choose_preparation_noise(settings: Guarantee) -> float:
    """Return the noise multiplier of the statistics of all columns together."""
    return float(f"{find_least_noise(settings) / sqrt(_PREPARATION):.3g}")  # equal on all processors


def suggest_batch_size(settings: Guarantee, noise: float, rows: int, epochs: float) -> int | None:
    """Return a larger batch size if a noise multiplier shows that the batches are too small.

    For many steps, sampled sums with the multiplier s spend as much as one sum with mu = q sqrt(steps (e^(1/s²) - 1))
    (Bu et al., "Deep learning with Gaussian differential privacy", 2020). For a given mu, the noise of the whole
    training is therefore s sqrt(e^(1/s²) - 1) times the least possible. At s = 1, that factor is 1.3.
    """
    if noise * sqrt(expm1(min(noise**-2, 100.0))) < _WASTE:
        return None
    rate = find_least_noise(settings) ** -2 / (epochs * (e - 1))
    return min(rows, ceil(rate * rows))
