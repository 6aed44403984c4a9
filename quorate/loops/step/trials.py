"""What a script with a clock learns from a trial of its optimizers, and what it is told of that."""

from __future__ import annotations

from collections.abc import Sequence

from torch.optim import Optimizer

from quorate.core.warning_kinds import SpeedLimit
from quorate.loops.parties.party import Party
from quorate.loops.step.boost import RateFactors
from quorate.programs.scaling.optimizers import find_direct_share, find_momentum
from quorate.training.step_response import StepResponse

_NO_GAIN = "`quorate.split_work` shortens nothing here, and every worker makes all steps"
_ADVERSARIES = (
    "longer steps would need more momentum in several optimizers, which harms a GAN; if yours don't work against each"
    " other, allow that by giving the number of workers as `max_gain`"
)


def _needs_momentum(response: StepResponse) -> bool:
    return any(find_direct_share(each) < 1 for each in response.newest_shares)


class GainTrials:
    """The responses of a script's optimizers, by their numbers.

    Args:
        responses: The results of the trials. Unless `max_gain` is given, they get an obstacle within this list if
            several optimizers would get more momentum, which lets the networks of a GAN circle.
    """

    def __init__(
        self, optimizers: Sequence[Optimizer], responses: list[StepResponse], max_gain: float | None = None
    ) -> None:
        self._max_gain = max_gain
        self._names = [type(each).__name__ for each in optimizers]
        self._may_be_adversaries = max_gain is None and sum(map(_needs_momentum, responses)) > 1
        if self._may_be_adversaries:
            responses[:] = [each._replace(obstacle="may have an adversary") for each in responses]
        self.responses = responses
        self._direct_shares = [tuple(map(find_direct_share, each.newest_shares)) for each in responses]

    def complete(self, number: int, factors: RateFactors) -> RateFactors:
        """Return the factors of a step whose gain is measured, with what suits an optimizer."""
        return factors._replace(direct_shares=self._direct_shares[number], keeps_betas=self.responses[number].warms_up)

    def find_momentum(self, number: int) -> float:
        """Return the share of an optimizer's step that the next one repeats, with the momentum that is added."""
        return find_momentum(self.responses[number].momentum, self._direct_shares[number])

    def explain_no_gain(self, otherwise: str = 'this program does not measure the gain; use "auto"') -> SpeedLimit:
        """Return why the clock counts each step once; `otherwise` is the reason if it is no optimizer."""
        if self._may_be_adversaries:
            return SpeedLimit(f"{_NO_GAIN}, since {_ADVERSARIES}")
        for name, response in zip(self._names, self.responses, strict=True):
            if response.obstacle:
                cause = f"the optimizer `{name}` {response.obstacle}"
                return SpeedLimit(f"{_NO_GAIN}, since {cause}; use one such as AdamW")
        return SpeedLimit(f"{_NO_GAIN}, since {otherwise}")

    def tell_of_added_momentum(self, party: Party) -> None:
        """Name the optimizers that get more momentum."""
        names = [f"`{name}`" for name, each in zip(self._names, self.responses, strict=True) if _needs_momentum(each)]
        if not names or self._max_gain == 1:
            return
        party.log(
            f"`split_work` adds momentum to the steps of {', '.join(dict.fromkeys(names))}, to keep training stable at"
            " a higher learning rate. That needs memory for two more copies of the trained weights"
        )
