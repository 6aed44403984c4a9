"""What the parties of a played run have seen, by which attacks are chosen."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.federated.local import plain_lr
from quorate.privacy.leakage import Knowledge, View
from quorate.studies.privacy_audit.split_views import SplitRun
from quorate.training.training import Training

Progress = Callable[[int, int], None]
"""Receives the number of rounds played, and of all."""

SECONDS = 30.0
"""For playing rounds, as estimated."""


@dataclass(frozen=True)
class RunViews:
    """What the parties of a run have seen, and what is true.

    Args:
        knowledge: what everybody knows.
        training: the task's model, and all data.
        server: its views, by round; [] if there is no server.
        peer: those of another participant, which sees aggregates only.
        network: those of whoever reads the traffic; [] if it is encrypted.
        samples: positions in the training data that an update was computed on, by round and name of the update.
        parameters: (d,), the final model.
        rounds: that were played.
        of: rounds of the whole run.
        passes: over a participant's samples, in the mean.
        epsilon: of differential privacy after these rounds, by what it protects: "epsilon" a client, "example_epsilon"
            a single sample.
        split: the run, if it is one of split learning.
        model_reader: who has the final model.
    """

    knowledge: Knowledge
    training: Training
    server: Sequence[View]
    peer: Sequence[View]
    network: Sequence[View]
    samples: Mapping[tuple[int, str], Tensor]
    parameters: Tensor
    rounds: int
    of: int
    passes: float
    epsilon: Mapping[str, float] = field(default_factory=dict)
    split: SplitRun | None = None
    model_reader: str = "another worker"


def learning_rate(optimizer: Any) -> float:
    """Return the learning rate; of other optimizers than plain gradient descent, an attacker can only guess."""
    try:
        return plain_lr(optimizer)
    except RecipeError:
        return float(optimizer.settings.get("lr", 0.01))
