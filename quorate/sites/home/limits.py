"""Compares a site's privacy account with the limits of its rules: for the next message, and for a whole training."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

from quorate.federated.private_updates import batch_size_and_steps
from quorate.privacy.differential.accounting import Release, is_within
from quorate.privacy.differential.ledger import Charge
from quorate.runs.federation.private_counts import count_privacy_charges as count_charges
from quorate.runs.recipe.recipe import Recipe
from quorate.sites.home import costs
from quorate.sites.home.account import Entry, compute_floors, today
from quorate.sites.home.rules import Rules


def describe_excess(entries: Iterable[Entry], rules: Rules) -> str:
    """Return the limit that an account exceeds, as "`epsilon_total = 3`"; "" if it exceeds none."""
    everything = list(entries)
    recent = [each for each in everything if each.is_recent]
    floors = compute_floors(everything)
    for name, limit, chosen, floor in (
        ("epsilon_total", rules.epsilon_total, everything, floors.total),
        ("epsilon_year", rules.epsilon_year, recent, floors.year),
    ):
        if limit is not None and (floor > limit or not _is_within(chosen, rules.delta, limit)):
            return f"`{name} = {limit:g}`"
    return ""


def _is_within(entries: Sequence[Entry], delta: float, limit: float | None) -> bool:
    """Return whether the entries' composed privacy cost at `delta` is within the epsilon `limit`, if any."""
    return limit is None or is_within(costs.compose(each.cost for each in entries), delta, limit)


class Forecast:
    """Predicts the privacy cost that a training run would add to a site's account.

    Args:
        training: The training run's id.
        entries: The account, which may hold earlier rounds of this training.
        samples: The number of samples that the site trains on; 0 if its data have not been read.
        samples_per_person: The largest number of samples that belong to one person.
    """

    def __init__(
        self, recipe: Recipe, training: str, entries: Iterable[Entry], samples: int = 0, samples_per_person: int = 1
    ) -> None:
        """Prepare to predict the privacy cost that a training run would add to the account's `entries`."""
        self._recipe, self._training, self._entries = recipe, training, list(entries)
        self._samples, self._per_person = samples, samples_per_person
        self.rounds = int(recipe.program.keywords["rounds"])

    def judge(self, rules: Rules) -> tuple[str, str]:
        """Return (why the site can't afford the training run, a warning if it may have to leave early); "" for none."""
        privacy, cohort = self._recipe.privacy, self._recipe.tables["program"].get("cohort")
        affordable = self._count_updates(lambda entries: not describe_excess(entries, rules))
        if affordable == self.rounds:
            return "", ""
        share = min(1.0, cohort / self._recipe.workers) if isinstance(cohort, int) and cohort > 0 else 1.0
        expected = min(
            round(share * self.rounds),
            self._count_updates(lambda entries: _is_within(entries, privacy.delta, privacy.max_epsilon)),
        )
        limit = describe_excess(self.extend(affordable + 1), rules)
        text = f"{limit} at `delta = {rules.delta:g}` leaves room for {affordable} of its {self.rounds} rounds"
        return (text, "") if affordable < max(1, expected) else ("", f"{text}; this site leaves after them")

    def extend(self, updates: int) -> list[Entry]:
        """Return the account's entries plus the predicted cost of `updates` updates of this training run."""
        added = [Entry.from_cost(self._training, today(), each) for each in self._list_costs(updates)]
        return self._entries + added

    def _list_costs(self, updates: int) -> Iterator[costs.Cost]:
        """Yield the privacy costs of sending `updates` updates, for client-level and example-level noise."""
        recipe, privacy, program = self._recipe, self._recipe.privacy, self._recipe.tables["program"]
        if privacy.noise_multiplier:
            yield costs.cost_of_updates(privacy, updates, self.rounds, costs.is_synchronous(program))
        if privacy.example_noise_multiplier and self._samples:
            batch, steps = batch_size_and_steps(self._samples, program.get("batch", 10), program.get("epochs", 1))
            release = Release(privacy.example_noise_multiplier, "poisson", batch, self._samples)
            for charge in (Charge(release, times=steps * updates, unit="example"), *count_charges(recipe, ["0"])):
                yield costs.cost_of_charge(charge, self._per_person)

    def _count_updates(self, fits: Callable[[Sequence[Entry]], bool]) -> int:
        """Return the largest number of updates after which the account still satisfies `fits`.

        There is at most one update per round.
        """
        low, high = 0, 1
        while fits(self.extend(high)):  # upwards, since an epsilon far beyond the limit is slow to compute
            if high == self.rounds:
                return high
            low, high = high, min(4 * high, self.rounds)
        while high - low > 1:
            middle = (low + high) // 2
            low, high = (middle, high) if fits(self.extend(middle)) else (low, middle)
        return low
