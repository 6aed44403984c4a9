"""Lets parties with shared gradients step at the mean of their learning rates, so that their steps are equal."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch.optim import Optimizer

from quorate.core.warning_kinds import Unresolved
from quorate.loops.parties.party import Party
from quorate.loops.step.shared_rates import are_equal, describe_difference, follow_rates, read_rates

_FAR = 0.25  # the relative difference of two rates from which on a script is told, if it lasts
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
        is_far = not are_equal(self._own, self._common, _FAR) and not self._party.is_behind()
        self._far_steps = self._far_steps + 1 if is_far else 0
        if self._far_steps == _FAR_STEPS:
            its, common = describe_difference(self._own, self._common)
            self._party.warn(
                Unresolved(
                    f"this party trains at the mean of all parties' learning rates, {common}, though its script has set"
                    f" {its}. If that rate depends on the length of its loader, use `len(quorate.split_work(loader))`"
                    " within the `with`; if it depends on a metric, use the result of `quorate.pool_metrics`"
                )
            )

    def get(self) -> Sequence[float]:
        """Return the rates of the update; a script may set its own after it has read the gradients."""
        now = read_rates([self._optimizer])
        return self._common if now == tuple(self._own) else follow_rates(now, self._own, self._common)
