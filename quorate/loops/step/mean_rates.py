"""Lets parties with shared gradients step at the mean of their learning rates, so that their steps are equal."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch.optim import Optimizer

from quorate.loops.parties.party import Party
from quorate.loops.step.shared_rates import describe_difference, follow_rates, read_rates

_FAR = 0.25  # of the highest rate so far; a script stops if its own rate stays further from the mean
_FAR_STEPS = 32


def _read_momentum(group: dict[str, Any]) -> float:
    value = group["betas"][0] if isinstance(group.get("betas"), tuple | list) else group.get("momentum")
    return float(value) if isinstance(value, float) else 0.0


def _write_momentum(group: dict[str, Any], value: float) -> None:
    if isinstance(group.get("betas"), tuple | list):
        group["betas"] = (value, *group["betas"][1:])
    else:
        group["momentum"] = value


class MeanRates:
    """The rates of one optimizer, which travel with its gradients."""

    def __init__(self, party: Party, optimizer: Optimizer) -> None:
        self._party = party
        self._optimizer = optimizer
        self._far_steps = 0
        self._highest: dict[int, float] = {}  # by parameter group
        self._own: Sequence[float] = ()
        self._common: Sequence[float] = ()

    def describe(self) -> list[float]:
        """Return this party's numbers for a sum."""
        self._own = read_rates([self._optimizer])
        self._common = self._own
        schedule = [1.0, *self._own, *map(_read_momentum, self._optimizer.param_groups)]
        return [0.0 if self._party.is_behind() else each for each in schedule]

    def follow(self, sums: Sequence[float]) -> None:
        """Take the sum of all parties' numbers."""
        if sums[0] < 0.5:
            return
        groups = self._optimizer.param_groups
        means = [each / sums[0] for each in sums[1:]]
        self._common = means[: len(groups)]
        if self._party.has_own_schedules:
            for group, momentum in zip(groups, means[len(groups) :], strict=True):
                if _read_momentum(group):
                    _write_momentum(group, momentum)
            return
        self._far_steps = self._far_steps + 1 if self._is_far() and not self._party.is_behind() else 0
        if self._far_steps == _FAR_STEPS:
            its, common = describe_difference(self._own, self._common)
            self._party.findings.require_accepted(
                "different rates",
                f"this party would train at the mean of all parties' learning rates, {common}, though its script has"
                f" set {its}",
                "if that rate depends on the length of its loader, use `len(quorate.split_work(loader))` within the"
                " `with`; if it depends on a metric, use the result of `quorate.pool_metrics`",
            )

    def _is_far(self) -> bool:
        """Return whether a rate is far from the mean. Where a schedule ends at 0, a few steps make a large ratio."""
        is_far = False
        for number, (own, common) in enumerate(zip(self._own, self._common, strict=True)):
            self._highest[number] = max(self._highest.get(number, 0.0), own, common)
            is_far |= abs(own - common) > _FAR * self._highest[number]
        return is_far

    def get(self) -> Sequence[float]:
        """Return the rates of the update; a script may set its own after it has read the gradients."""
        now = read_rates([self._optimizer])
        return self._common if now == tuple(self._own) else follow_rates(now, self._own, self._common)
