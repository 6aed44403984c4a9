"""Replay: a client of a federation trains once, and sends the same update again in every later round."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from quorate.attacks import Attack
from quorate.core.errors import RecipeError
from quorate.core.trees import Tree, branch, leaf
from quorate.federated.algorithms import Algorithm, Outcome, Work
from quorate.federated.local import Local

_SENT = "said_before"  # in the client's memory


@dataclass(frozen=True)
class Replay(Attack):
    """Send the first, honest update again, multiplied by a factor.

    Its norm is plausible, but it is stale, and more so in every round: it pulls the model in an outdated direction.
    Averaging hides it. Rules that compare updates detect nothing until training is far advanced.

    Args:
        scale: the factor by which the replayed update is multiplied.

    Raises:
        RecipeError: if the scale is not finite.
    """

    scale: Annotated[float, Field(allow_inf_nan=False)] = 1.0

    def __post_init__(self) -> None:
        if not abs(self.scale) < float("inf"):
            raise RecipeError(f"replay needs a finite scale, got {self.scale}", "scale = 1.0")

    def client(self, algorithm: Algorithm, memory: Tree, given: Mapping[str, Tensor], local: Local) -> Work:
        """Train in the first round; send the same update from then on."""
        if sent := branch(memory, _SENT):
            updates, numbers = branch(sent, "updates"), branch(sent, "numbers")
            again = {name: leaf(updates, name) * self.scale for name in updates}
            return Outcome(memory, again, {name: float(leaf(numbers, name)) for name in numbers})
        steps, loss, honest = 0, 0.0, algorithm.client(memory, given, local)
        try:
            work = next(honest)
            while True:
                trained = yield work
                steps, loss = steps + trained.steps, loss + trained.steps * trained.loss
                work = honest.send(trained)
        except StopIteration as stop:
            outcome: Outcome = stop.value
        reported = {"steps": float(steps), "loss": loss / steps if steps else 0.0, **outcome.numbers}
        sent = {
            "updates": {name: update.clone() for name, update in outcome.updates.items()},
            "numbers": {name: torch.tensor(value, dtype=torch.float64) for name, value in reported.items()},
        }
        return outcome._replace(memory={**outcome.memory, _SENT: sent})
