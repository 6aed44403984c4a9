"""Early stopping in a federation, based on metrics that clients compute on their own validation or test data.

In each round, a client evaluates the model that it receives before training it further. The server reads the mean over
the round's clients, or the total of their sums (`pooled_measures.py`), and with secure aggregation nothing else. A
model is therefore evaluated one round after it was produced, and the last one in a round of its own (`last_model.py`).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.metrics import is_better
from quorate.core.settings import EarlyStoppingSettings
from quorate.core.trees import Tree, leaf

MEASURE = "measure"
"""Key of a client's early-stopping metric in the `numbers` of its reply."""
METRIC = "clients_{}"
"""Name template of the clients' mean metric among a round's metrics."""


def asks_for_measures(settings: EarlyStoppingSettings, known: str, pooled: Collection[str] = ()) -> bool:
    """Return whether clients must evaluate the model for early stopping.

    Args:
        known: the task's main metric, "accuracy" or "loss".
        pooled: names of additional metrics; see `quorate.federated.pooled_measures`.

    Raises:
        RecipeError: if the settings name any other metric.
    """
    if settings.metric is None:
        return False
    names = list(dict.fromkeys([known, "loss", *pooled]))
    if settings.metric not in names:
        listed = known if len(names) == 1 else f"{', '.join(names[:-1])} or {names[-1]}"
        raise RecipeError(
            f"[early_stopping] has `{settings.metric}`, but clients measure their {listed}", f'metric = "{known}"'
        )
    return True


def mean(numbers: Sequence[Mapping[str, float]], weights: Sequence[float]) -> float:
    """Return the weighted mean of the clients' early-stopping metric; nan if no client has test data."""
    found = [(weight, each[MEASURE]) for weight, each in zip(weights, numbers, strict=True) if MEASURE in each]
    total = sum(weight for weight, _ in found)
    return sum(weight * value for weight, value in found) / total if total else math.nan


@dataclass
class BestModel:
    """The best global model so far, according to the clients' early-stopping metric.

    Args:
        settings: the metric to compare by, and the patience.
        parameters: (d,) parameters of the best model; None: no model has been evaluated yet.
        value: the best model's metric.
        round: number of completed rounds when the best model was produced.
        since: number of evaluations since the last improvement.
    """

    settings: EarlyStoppingSettings
    parameters: Tensor | None = None
    value: float = math.nan
    round: int = 0
    since: int = 0

    def record_metric(self, round: int, value: float, parameters: Tensor) -> bool:
        """Record a model's metric, and return whether training should stop because the patience is exhausted.

        Args:
            round: number of completed rounds when the model was produced.
            parameters: (d,) the model's parameters.
        """
        if math.isnan(value):
            return False
        if is_better(value, self.value, self.settings.rises):
            self.parameters, self.value, self.round, self.since = parameters.clone(), value, round, 0
            return False
        self.since += 1
        return self.has_ended

    @property
    def has_ended(self) -> bool:
        """Whether the metric has not improved for `patience` evaluations."""
        return 0 < self.settings.patience <= self.since

    def state(self) -> Tree:
        """Return the state, for a checkpoint."""
        if self.parameters is None:
            return {}
        numbers = torch.tensor([self.value, self.round, self.since], dtype=torch.float64)
        return {"parameters": self.parameters, "numbers": numbers}

    def load(self, state: Tree) -> None:
        """Continue from a state that `state` returned."""
        if state:
            self.parameters = leaf(state, "parameters").clone()
            value, round, since = leaf(state, "numbers").tolist()
            self.value, self.round, self.since = value, int(round), int(since)
