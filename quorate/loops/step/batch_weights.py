"""Weights a party's batch by its loss's denominator, as it would count within a batch of all parties' rows.

A batch stands for (the party's rows / its rows) batches of the pooled data. Its weight is thus r * d, where r is the
party's weight and d the denominator for each row. A term has d over the parties' usual d, so that its size suits the
rounding, whatever the denominators count. A plain mean over rows then has the weight r.

The mean needs the sum of the weights. Under masks, a sum that lacks one party would show that party's weight. So each
party sends only by how much its weight exceeds r, plus a large secret offset. The offsets cancel only in the sum of all
of the run's parties. Any other sum of terms is divided by their number, which changes only the gradient's length.
"""

from __future__ import annotations

import secrets
from collections.abc import Sequence

import torch

from quorate.loops.parties.party import Party

_NEWEST_SHARE = 0.1  # of the usual density
_DIGITS = 3  # of a secret
_BASE = 1 << 14  # totals come in float32, which holds the sum of a digit of 1,000 parties exactly
_NOTHING = 1e-6  # of the usual sum of weights; rounding leaves less of batches that have only padding
_NOISE = (
    "each batch counts by its party's rows alone, and not by the denominator of its loss, since a party uses Opacus,"
    " and its denominator has no noise. With class weights or padding, the gradient is then not that of the parties'"
    " joined batch"
)


class BatchWeights:
    """The weights of one optimizer's batches; all parties make the same calls."""

    def __init__(self, party: Party, number: int) -> None:
        self._party = party
        self._number = number
        self._usual: float | None = None  # the parties' recent mean density
        self._steps = 0
        self._offset: float | None = None  # None if no sum of weights may be formed
        self.is_agreed = False
        """Whether all parties of the roll weight their batches by their denominators."""
        self.obstacle = ""
        """What to tell the script if they can't."""

    def _add(self, name: str, numbers: Sequence[float]) -> tuple[int, list[float]]:
        own = torch.tensor(numbers, dtype=torch.float64, device="cpu")
        summed = self._party.sums.add(f"{name} {self._number}", own, None, 0.0, False, False)
        return summed.parties, [] if summed.numbers is None else summed.numbers.tolist()

    def agree(self, density: float | None) -> bool:
        """Agree on the usual density and on the offsets with a new roll's parties; return False if a sum is lost."""
        party = self._party
        self.is_agreed = False
        self.obstacle = ""
        if party.own is None or not party.own.counts_rows:
            return True
        secret = [secrets.randbelow(_BASE) if party.sums.hides_weights else 0 for _ in range(_DIGITS)]
        parties, sums = self._add("weights", [party.keeps_steps, self._usual is not None, self._usual or 0.0, *secret])
        if not parties:
            return False
        with_noise, knowing, usual, *digits = sums
        if with_noise > 0.5:
            self.obstacle = _NOISE
            return True
        if knowing > 0.5:  # a new sum of densities would show that of a party that has left
            self._usual = usual / round(knowing)
            self._steps = round(1 / _NEWEST_SHARE)
        elif not self._find_first_density(density):
            return False
        self._offset = None
        if parties == party.parties or not party.sums.hides_weights:
            pairs = enumerate(zip(secret, digits, strict=True))
            self._offset = sum((parties * own - round(total)) / _BASE**place for place, (own, total) in pairs)
        self.is_agreed = True
        return True

    def _find_first_density(self, density: float | None) -> bool:
        parties, sums = self._add("densities", [bool(density), density or 0.0])
        if not parties:
            return False
        count, total = sums
        self._usual = total / round(count) if count > 0.5 and total > 0 else 1.0
        self._steps = 0
        return True

    def compare(self, density: float | None) -> float:
        """Return a batch's density over the usual one; 1 if either is unknown."""
        if density is None or self._usual is None or not self.is_agreed:
            return 1.0
        return density / self._usual

    def describe(self, relative: float) -> list[float]:
        """Return the numbers that a term has for its weight, given the result of `compare`."""
        if not self.is_agreed:
            return []
        if self._offset is None:
            return [0.0]
        return [self._party.weight * (relative - 1) + self._offset]

    def follow(self, plain: float, sums: Sequence[float], parties: int) -> float:
        """Return the sum of a step's weights; 0 if all batches have only padding.

        Args:
            plain: The sum of the parties' weights r; under masks, their number.
            sums: Those of `describe`.
        """
        is_hidden = self._party.sums.hides_weights and parties != self._party.parties
        if not self.is_agreed or self._offset is None or is_hidden:
            return plain
        total = plain + sums[0]
        if total < _NOTHING * plain:
            return 0.0
        assert self._usual is not None
        self._steps += 1
        self._usual *= 1 + max(_NEWEST_SHARE, 1 / self._steps) * (total / plain - 1)
        return total
