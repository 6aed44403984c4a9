"""The views that the parties of a simulated run have, which determine the applicable attacks."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from torch import Tensor

from quorate.analyses.privacy_audit.split_views import SplitRun
from quorate.core.errors import RecipeError
from quorate.federated.local import plain_lr
from quorate.privacy.leakage import Knowledge, View
from quorate.training.training import Training

Progress = Callable[[int, int], None]
"""Callback that receives the number of rounds simulated so far, and the total."""

SECONDS = 30.0
"""The time budget for simulating rounds, compared with their estimated duration."""


@dataclass(frozen=True)
class RunViews:
    """Each party's view of a simulated run, with the ground truth against which attacks are scored.

    Args:
        knowledge: the public information that every attacker has.
        training: the task's model, and all data.
        server: the server's views, by round; [] if there is no server.
        peer: the views of another participant, who sees aggregates only.
        network: the views of an eavesdropper on the network; [] if the traffic is encrypted.
        samples: indices of the training samples that each update was computed on, by round and update name.
        parameters: (d,), the final model.
        rounds: number of rounds that were simulated.
        of: total number of rounds of the whole run.
        passes: mean number of epochs over a participant's samples.
        epsilon: differential privacy spent after these rounds: "epsilon" protects a client, "example_epsilon" a single
            sample.
        split: the split learning run; None for other programs.
        model_reader: name of the party that has the final model.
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
    """Return the optimizer's learning rate as an attacker would assume it; it is exact only for plain SGD."""
    try:
        return plain_lr(optimizer)
    except RecipeError:
        return float(optimizer.settings.get("lr", 0.01))
