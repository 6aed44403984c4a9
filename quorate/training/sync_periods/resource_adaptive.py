"""Adaptive federated learning: the period that reaches the lowest loss within a budget of seconds or bytes.

Every synchronisation estimates the smoothness of the loss, the divergence of the workers' gradients, and the costs of a
local step and of a synchronisation. The next period minimises an upper bound on the loss at the end of the budget. The
run ends when the budget does not allow another round.

Source: Wang et al., "Adaptive federated learning in resource constrained edge computing systems", IEEE JSAC 37(6),
2019: the bound is theorem 2, the estimates and the search algorithms 2 and 3, checked against the authors' code
(github.com/IBM/adaptive-federated-learning). An earlier form is "When edge meets learning", INFOCOM 2018. Three things
differ. The program returns the last parameters, not the best ones so far, for which the authors' code keeps the whole
budget in the bound. The two losses and gradients of an estimate are computed on the batch of the next step; there, the
last batch of a round is used again. No round is started that is not expected to fit into the budget.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from math import inf
from typing import ClassVar

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.trees import Tree
from quorate.training.sync_periods import Need, Statistics, scalar

_SEARCH_RANGE = 10  # times the last period
_MIN_SMOOTHNESS = 1e-5  # where all replicas are equal
_INTEGERS = ("period", "last", "over")
_FLOATS = ("lipschitz", "smoothness", "divergence", "seconds_spent", "bytes_spent")


@dataclass(frozen=True)
class ResourceAdaptive:
    """Choose the period by the costs of local steps and synchronisations.

    Args:
        seconds: the budget of time, on the run's clock; inf for no limit.
        bytes: the budget of bytes that one worker sends in synchronisations; inf for no limit.
        phi: the control parameter of the bound. The authors' code has 0.025 for an SVM and 0.00005 for
            convolutional networks; smaller values give longer periods.
        longest: the longest period that is considered; 100 in the authors' code.
        smoothing: the weight of earlier estimates in their moving averages; 0 in the authors' code.

    Raises:
        RecipeError: if there is no budget, or a value is out of its range.
    """

    seconds: float = inf
    bytes: float = inf
    phi: float = 0.025
    longest: int = 100
    smoothing: float = 0.0
    needs: ClassVar[frozenset[Need]] = frozenset(["control"])

    def __post_init__(self) -> None:
        """Check that there is a finite budget of seconds or bytes, and that all settings are in range."""
        if not (self.seconds > 0 and self.bytes > 0):
            raise RecipeError(
                f"a budget must be positive; got {self.seconds} seconds and {self.bytes} bytes", "seconds = 60"
            )
        if self.seconds == self.bytes == inf:
            raise RecipeError("resource_adaptive needs a budget", "seconds = 60")
        if not self.phi > 0:
            raise RecipeError(f"`phi` must be positive; got {self.phi}", "phi = 0.025")
        if self.longest < 1:
            raise RecipeError(f"`longest` is a number of steps, at least 1; got {self.longest}", "longest = 100")
        if not 0 <= self.smoothing < 1:
            raise RecipeError(f"`smoothing` is a weight in [0, 1); got {self.smoothing}", "smoothing = 0.0")

    def init(self) -> Tree:
        """Start with a period of one step, as the authors' code does."""
        return _make_state(dict.fromkeys(_INTEGERS + _FLOATS, 0.0) | {"period": 1})

    def due(self, state: Tree, step: int) -> bool:
        """Return whether the current period has elapsed since the last synchronisation."""
        return step - scalar(state, "last") >= scalar(state, "period")

    def next(self, state: Tree, statistics: Statistics) -> Tree:
        """Update the estimates, and choose the next period; the run is over if none fits into the budget."""
        done = statistics.step - int(scalar(state, "last"))
        new = {name: scalar(state, name) for name in _INTEGERS + _FLOATS} | {"last": statistics.step}
        new["seconds_spent"] += done * statistics.step_seconds + statistics.sync_seconds
        new["bytes_spent"] += statistics.sync_bytes
        kept = self.smoothing if scalar(state, "last") > 0 else 0.0
        for name in ("lipschitz", "smoothness", "divergence"):
            new[name] = kept * new[name] + (1 - kept) * getattr(statistics, name)
        costs = [  # of a local step and of a synchronisation, the budget, and the rest of it
            (statistics.step_seconds, statistics.sync_seconds, self.seconds, self.seconds - new["seconds_spent"]),
            (0.0, statistics.sync_bytes, self.bytes, self.bytes - new["bytes_spent"]),
        ]
        limited = [cost for cost in costs if cost[2] < inf]
        periods = torch.arange(
            1, min(_SEARCH_RANGE * int(scalar(state, "period")), self.longest) + 1, dtype=torch.float64, device="cpu"
        )
        bound = control_objective(
            periods,
            [(step, sync, budget) for step, sync, budget, _ in limited],
            learning_rate=statistics.learning_rate,
            phi=self.phi,
            lipschitz=new["lipschitz"],
            smoothness=new["smoothness"],
            divergence=new["divergence"],
        )
        fits = min(_affordable_steps(step, sync, rest) for step, sync, _, rest in limited)
        new["over"] = float(fits < 1)
        new["period"] = max(1, min(int(bound.argmin()) + 1, fits))
        return _make_state(new)

    def over(self, state: Tree) -> bool:
        """Return whether the run should end because its budget of seconds or bytes is used up."""
        return bool(scalar(state, "over"))

    def metrics(self, state: Tree) -> Mapping[str, float]:
        """Return the period, the Lipschitz, smoothness and divergence estimates, and the spent budget."""
        return {name: scalar(state, name) for name in ("period", *_FLOATS)}


def control_objective(
    periods: Tensor,
    costs: list[tuple[float, float, float]],
    *,
    learning_rate: float,
    phi: float,
    lipschitz: float,
    smoothness: float,
    divergence: float,
) -> Tensor:
    """Return an upper bound on the final optimality gap of the loss, for each candidate period.

    Args:
        periods: the candidate periods (k,), float64.
        costs: (cost of a local step, cost of a synchronisation, budget) per resource.
        learning_rate: eta.
        lipschitz, smoothness, divergence: rho, beta and delta, see `Statistics`.

    Returns:
        (k,), G(tau) = x / 2 + sqrt(x^2 / 4 + rho h(tau) / (eta phi tau)) + rho h(tau), with x = 1 / (eta phi T), where
        T is the number of local steps that the tightest budget allows, and h(tau) = delta / beta ((eta beta + 1)^tau
        - 1) - eta delta tau. The best period minimises it.
    """
    beta = max(smoothness, _MIN_SMOOTHNESS)
    drift = torch.zeros_like(periods)
    if divergence > 0:
        grown = (learning_rate * beta + 1) ** periods - 1
        drift = (divergence * (grown / beta - learning_rate * periods)).clamp_min(0)
    scale = learning_rate * phi
    shares = [(step * periods + sync) / (periods * budget) for step, sync, budget in costs]
    x = torch.stack(shares).amax(dim=0) / scale if scale > 0 else torch.full_like(periods, inf)
    within = lipschitz * drift / (scale * periods) if scale > 0 and lipschitz > 0 else torch.zeros_like(periods)
    return x / 2 + (x.square() / 4 + within).sqrt() + (lipschitz * drift if lipschitz > 0 else 0)


def _affordable_steps(step: float, sync: float, rest: float) -> int:
    """Return how many local steps, plus one synchronisation, fit into the remaining budget."""
    if rest < sync or rest <= 0:
        return 0
    return int(min((rest - sync) / step, 1e9)) if step > 0 else 10**9


def _make_state(values: Mapping[str, float]) -> Tree:
    """Convert the named values of the period's state to int64 and float64 scalar tensors."""
    integers: dict[str, Tensor] = {name: torch.tensor(int(values[name]), device="cpu") for name in _INTEGERS}
    return integers | {name: torch.tensor(values[name], dtype=torch.float64, device="cpu") for name in _FLOATS}


EXAMPLES = (ResourceAdaptive(seconds=60), ResourceAdaptive(bytes=1e6, phi=0.001, longest=20, smoothing=0.5))
