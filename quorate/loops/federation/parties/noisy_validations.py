"""A party's share of the noise of a validation.

Such a validation has two stages. The first term has no counts, and only lets the server find out whether the parties
can have a result. The second one has the counts with their noise, and is paid for before it leaves. If its total is
lost, the party begins anew, and pays for new noise unless the server has recorded the result. The counts are rounded
after they have their noise, as gradients are; see `quorate.loops.privacy.noisy_gradients`.
"""

from __future__ import annotations

from collections import Counter
from math import sqrt
from typing import Any, Protocol

import torch
from torch import Tensor

from quorate.core.digests import digest_of_json
from quorate.core.errors import QuorateError
from quorate.loops.federation.setup import Settings
from quorate.loops.parties.noisy_counts import Counts
from quorate.loops.privacy.guarantee import count_honest, number_people
from quorate.loops.privacy.noise import draw_noise
from quorate.programs.rounds.messages import Noise, Term

_WORDS = 4.0  # in the deviation of a party's noise


class Reserve(Protocol):
    """What a run has set aside for its validations; see `Payments`."""

    @property
    def can_pay_validation(self) -> bool: ...

    def pay_validation(self) -> float | None: ...


def read_counts(words: Tensor, term: Term) -> Tensor:
    """Return the noisy counts that a sum of the words of such terms stands for."""
    return words.double() * (term.deviation / _WORDS)


class ValidationNoise:
    """Weights a party's held-out rows, and adds its noise to their counts."""

    payments: Reserve

    def __init__(self, settings: Settings) -> None:
        assert settings.privacy is not None
        self._privacy = settings.privacy
        self._honest = count_honest(settings.privacy.colluding, settings.workers)
        self.demand = Noise(settings.workers, 32, digest_of_json(settings.privacy.model_dump()).hex())
        """The field `noise` of its terms."""

    def weigh_rows(self, people: Any, rows: int) -> Tensor | None:
        """Return weights (rows,) that add up to 1 for each person; None if the rows' people are needed, but unknown."""
        if not self._privacy.has_people:
            if people is not None:
                raise QuorateError(
                    "`pool_metrics` has `people`, but the run's guarantee holds only for each row",
                    "also give `people` to `quorate.DifferentialPrivacy`",
                )
            return torch.ones(rows, dtype=torch.float64, device="cpu")
        if people is None:
            return None
        numbers = number_people(people)
        if len(numbers) != rows:
            raise QuorateError(
                f"`people` has {len(numbers):,} values, but `samples` is {rows:,}",
                "give the person of each held-out row, in the same order",
            )
        sizes = Counter(numbers)
        return torch.tensor([1 / sizes[each] for each in numbers], dtype=torch.float64, device="cpu")

    def release(self, counts: Counts) -> tuple[Tensor, float] | None:
        """Pay for some counts, and return their noisy words and its deviation; None if the reserve is used up."""
        multiplier = self.payments.pay_validation()
        if multiplier is None:
            return None
        deviation = multiplier * counts.sensitivity / sqrt(self._honest)
        noisy = counts.values + torch.from_numpy(draw_noise(len(counts.values), deviation))
        return noisy.mul_(_WORDS / deviation).round_().long().int(), deviation
