"""The privacy budget of a run: charges its clients in the ledger, and ends it before one exceeds `max_epsilon`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from quorate.core.errors import RunError
from quorate.privacy.differential.accounting import Release, largest_epsilon, possible_repetitions, total
from quorate.privacy.differential.ledger import Charge, Ledger, Unit


class BudgetSpent(RunError):
    """A client's epsilon would exceed `max_epsilon`."""


@dataclass
class Budget:
    """A run's privacy budget: it charges clients in the ledger, and enforces `max_epsilon`.

    Args:
        ledger: the open ledger, which may hold the charges of earlier runs.
        run: the run's name in the ledger.
        clients: names of the run's clients, in the order of their indices.
        rounds: the number of rounds of the run.
        delta: the delta of (epsilon, delta)-differential privacy.
        max_epsilon: the limit of each client's epsilon; None: no limit.
        repeatable: whether a resumed run draws the same noise again, as a simulation does, so that equal charges count
            once.
    """

    ledger: Ledger
    run: str
    clients: Sequence[str]
    rounds: int
    delta: float
    max_epsilon: float | None = None
    repeatable: bool = True
    refused: BudgetSpent | None = field(default=None, init=False)
    """The error of the last charge that was refused for exceeding the limit; None if there was none."""
    _possible: dict[Unit, dict[Release, float]] = field(default_factory=dict)
    """For each unit, release counts whose epsilon is known to be within the limit."""

    def __post_init__(self) -> None:
        """Register the run and its clients in the privacy ledger."""
        self.ledger.begin(self.run, self.clients)

    def epsilon(self, unit: Unit = "client") -> float:
        """Return the largest epsilon of the run's clients, including what they have spent in other runs."""
        clients = self.ledger.representatives(self.clients, unit)
        return largest_epsilon({client: self.ledger.spent_releases(client, unit) for client in clients}, self.delta)[0]

    def charge(self, round: int, draw: int, charges: Sequence[Charge]) -> None:
        """Charge clients before their data are used; see `Ledger.charge`.

        Args:
            draw: an index that distinguishes several charges in one round.

        Raises:
            BudgetSpent: if a client's epsilon would exceed the limit; then nobody is charged.
        """
        if not self.repeatable:
            draw = self.ledger.lines
        if self.max_epsilon is None:
            self.ledger.charge(self.run, round, draw, charges)
            return
        before = dict[Unit, dict[str, dict[Release, float]]]()
        for unit in {charge.unit for charge in charges}:
            groups = [charge.clients for charge in charges if charge.unit == unit]
            named = {name for names in groups for name in names or ()}
            others = [name for name in self.clients if name not in named] if None in groups else []
            affected = [*sorted(named), *self.ledger.representatives(others, unit)]
            before[unit] = {client: self.ledger.spent_releases(client, unit) for client in affected}

        def check() -> None:
            """Check the charged clients against `max_epsilon`, for each privacy unit."""
            for unit, clients in before.items():
                self._check(round, unit, clients)

        self.ledger.charge(self.run, round, draw, charges, check)

    def _check(self, round: int, unit: Unit, before: Mapping[str, Mapping[Release, float]]) -> None:
        """Raise `BudgetSpent` if a new charge takes a client above `max_epsilon`; else cache how much more fits."""
        assert self.max_epsilon is not None
        possible = self._possible.get(unit, {})
        after = {client: self.ledger.spent_releases(client, unit) for client in before}
        unknown = {
            client: spent
            for client, spent in after.items()
            if any(count > possible.get(release, 0) for release, count in spent.items())
        }
        if not unknown:
            return
        epsilon, client = largest_epsilon(unknown, self.delta)
        if epsilon > self.max_epsilon:
            spent = largest_epsilon({client: before[client]}, self.delta)[0]
            what = "" if unit == "client" else " for each of its examples"
            self.refused = BudgetSpent(
                f"client `{client}` has spent epsilon = {spent:.3g} of `max_epsilon` = {self.max_epsilon:g}{what}, and"
                f" round {round + 1} would take it to {epsilon:.3g}",
                "raise `max_epsilon` in [privacy]; or start a new run with a larger `noise_multiplier`, or fewer"
                " rounds",
            )
            raise self.refused
        step = {release: count - before[client].get(release, 0) for release, count in after[client].items()}
        further = 0
        if all(count >= 0 for count in step.values()):
            further = possible_repetitions(
                after[client], step, max(0, self.rounds - round - 1), self.delta, self.max_epsilon
            )
        self._possible[unit] = total(after[client], step, further)
