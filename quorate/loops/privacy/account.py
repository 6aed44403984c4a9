"""What a party has spent of its epsilon, and how much noise the rest needs."""

from __future__ import annotations

from collections.abc import Mapping
from decimal import ROUND_CEILING, Context
from functools import cache
from math import ceil, e, expm1, sqrt

from quorate.core.errors import RunError
from quorate.core.files import quote_path
from quorate.loops.privacy.guarantee import Guarantee
from quorate.loops.privacy.party_ledger import PartyLedger, Purpose, Sharing
from quorate.privacy.differential import accounting
from quorate.privacy.differential.accounting import Release

_PREPARATION = 0.1  # of the inverse variance that epsilon allows; the training then needs 5 % more noise
_LEAST_REST = 1 / 8  # of a run's inverse variance; an earlier run may have left a tenth for its validations
_SHARE_SLACK = 1.1  # of a share's noise, since runs with different batches don't add up exactly
_WASTE = 2.0  # times the least possible noise, from which on a batch is too small

Releases = Mapping[Release, float]


class Account:
    """A party's ledger under a guarantee. A charge is on the disk before the noisy sum that it pays for leaves.

    Raises:
        QuorateError: If the ledger's epsilon is for another unit, or its officer demands a stronger guarantee.
    """

    def __init__(self, ledger: PartyLedger, settings: Guarantee) -> None:
        self.ledger = ledger
        self.path = ledger.path
        self._settings = settings
        self.limit = settings.epsilon
        """The script's `epsilon`, or the officer's limit if that is lower."""
        require_unit(ledger, settings.has_people)
        if ledger.limit is not None:
            self._require_officers_terms(ledger.limit)
            self.limit = min(self.limit, ledger.limit.epsilon)

    def _require_officers_terms(self, limit: Guarantee) -> None:
        settings = self._settings
        weaker = {
            f"delta={limit.delta:g}": settings.delta > limit.delta,
            f"colluding={limit.colluding}": settings.colluding < limit.colluding,
            'people=table["patient"]': limit.has_people and not settings.has_people,
        }
        if any(weaker.values()):
            raise RunError(
                f"the ledger `{self.path}` has the limit of {limit.describe()}, but this run has {settings.describe()}",
                f"give all parties {', '.join(each for each in weaker if weaker[each])}",
            )

    def _get_releases(self) -> Releases:
        return self.ledger.sum_releases(self._settings.colluding)

    def compute_epsilon(self) -> float:
        """Return the epsilon of all that the ledger has recorded."""
        return accounting.bound_epsilon(self._get_releases(), self._settings.delta)

    def describe(self) -> str:
        """Return that in words."""
        whose = ", its officer's limit" if self.limit < self._settings.epsilon else ""
        return f"this party has spent epsilon {format_epsilon(self.compute_epsilon())} of {self.limit:g}{whose}"

    def make_refusal(self, what: str) -> RunError:
        """Return the error for something that does not fit into a party's budget."""
        remedy = "raise `epsilon` at all parties, since it limits all runs on these data together"
        other = "name another file as `ledger`" if self.ledger.limit is None else "use another invitation"
        if self.ledger.limit is not None and self.ledger.limit.epsilon == self.limit:
            remedy = f"only the officer may raise the limit: quorate ledger {quote_path(self.path)} --limit EPSILON"
        return RunError(
            f"too little of `epsilon` is left for {what}: {self.describe()}, by its ledger `{self.path}`",
            f"{remedy}; if the rows are of other people, {other}",
        )

    def choose_noise(self, release: Release, times: int, reserve: Releases, prepared: Releases) -> float | None:
        """Return the noise multiplier with which some releases spend the run's share; None if too little is left.

        Args:
            reserve: What must still fit afterwards.
            prepared: What this run has spent before, which is part of its share.
        """
        settings = self._settings
        least_noise = find_least_noise(settings.model_copy(update={"epsilon": self.limit}))
        if not self.count_possible(Release(least_noise / sqrt(_LEAST_REST)), 1):
            return None
        spent = accounting.total(self._get_releases(), reserve)
        noise = accounting.find_noise(spent, release, times, settings.delta, self.limit)
        if settings.share == 1 or noise is None:
            return noise
        others = {each: count / settings.share for each, count in accounting.total(prepared, reserve).items()}
        of_share = accounting.find_noise(others, release, times / settings.share, settings.delta, self.limit)
        return None if of_share is None or noise > _SHARE_SLACK * of_share else max(noise, of_share)

    def count_possible(self, release: Release, most: int, reserve: Releases | None = None) -> int:
        """Return how many of some releases fit into the rest, beside a reserve."""
        spent = accounting.total(self._get_releases(), reserve or {})
        delta = self._settings.delta
        if accounting.bound_epsilon(accounting.total(spent, {release: most}), delta) <= self.limit:
            return most
        return accounting.possible_repetitions(spent, {release: 1}, most, delta, self.limit, accounting.bound_epsilon)

    def charge(self, release: Release, parties: int | None = None, purpose: Purpose = "preparation") -> None:
        """Record a release whose noise some parties share, and return once that is on the disk."""
        self.ledger.charge(purpose, release, Sharing(parties, self._settings.colluding), self._settings.has_people)


def require_unit(ledger: PartyLedger, has_people: bool) -> None:
    """Raise a `RunError` if a ledger has runs that protect each row, where a new one protects each person, or so."""
    if any(each.has_people != has_people for each in ledger.entries):
        raise RunError(
            f"`{ledger.path}` has recorded runs {'without' if has_people else 'with'} `people`, whose epsilon does not"
            f" hold for each {'person' if has_people else 'row'}",
            "declare `people` as in those runs; if the rows are of other people, name another file as `ledger`",
        )


def format_epsilon(epsilon: float) -> str:
    """Return an epsilon with three digits, rounded up."""
    return f"{float(Context(3, ROUND_CEILING).create_decimal(repr(epsilon))):g}"


@cache
def find_least_noise(settings: Guarantee) -> float:
    """Return the noise multiplier of a single sum over all rows that spends the run's whole share of epsilon."""
    whole = float(accounting.import_accounting().get_sigma_gaussian(settings.epsilon, settings.delta))
    return whole / sqrt(settings.share)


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
