"""Early stopping in a federation, by what clients measure on their own validation data, or else test data.

In each round, a client measures the model that it receives before it trains on. The server reads the mean over the
round's clients, or the total of their sums (`pooled_measures.py`), and with secure aggregation nothing else. So a model
is measured one round after it was made.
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
"""The name of a client's measure among the numbers of its reply."""
METRIC = "clients_{}"
"""The name of the mean measure among a round's metrics."""


def asks_for_measures(settings: EarlyStoppingSettings, known: str, pooled: Collection[str] = ()) -> bool:
    """Return whether clients measure the model.

    Args:
        known: the task's main measure, "accuracy" or "loss".
        pooled: the names of further measures; see `quorate.federated.pooled_measures`.

    Raises:
        RecipeError: if another one is asked for.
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
    """Return the weighted mean of clients' measures; nan if none has any test data."""
    found = [(weight, each[MEASURE]) for weight, each in zip(weights, numbers, strict=True) if MEASURE in each]
    total = sum(weight for weight, _ in found)
    return sum(weight * value for weight, value in found) / total if total else math.nan


@dataclass
class BestModel:
    """The best global model that clients have measured.

    Args:
        settings: by which measure, and how long to wait for a better one.
        parameters: (d,); None: none has been measured.
        value: its measure.
        round: rounds done when it was made.
        since: measures without an improvement.
    """

    settings: EarlyStoppingSettings
    parameters: Tensor | None = None
    value: float = math.nan
    round: int = 0
    since: int = 0

    def measured(self, round: int, value: float, parameters: Tensor) -> bool:
        """Take note of a measure, and return whether the training ends: there was no better one for long enough.

        Args:
            round: rounds done when the model was made.
            parameters: (d,), of the model.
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
        """Whether there was no better measure for long enough."""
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
