"""Free rider: a client of a federation never trains, and sends the last change of the global model as its update.

Source: Lin, Du and Liu, "Free-riders in federated learning: attacks and defenses", arXiv 1911.12560, 2019 (delta
weights).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from quorate.attacks import Attack
from quorate.core.errors import RecipeError, RunError
from quorate.core.trees import Tree, branch, leaf
from quorate.federated.algorithms import Algorithm, Work
from quorate.federated.client import dry_run
from quorate.federated.lazy_updates import materialize_tensor
from quorate.federated.local import Local

_SEEN = "seen_before"  # in the client's memory


@dataclass(frozen=True)
class FreeRider(Attack):
    """Send the change of the global model since the client last took part, per round; 0 the first time.

    It costs no computation, and the client obtains the model that others have trained. The update has the length and
    direction of a mean of honest updates. It adds nothing but momentum: a step along the previous direction.

    Args:
        scale: the factor by which the model's change is multiplied.

    Raises:
        RecipeError: if the scale is not finite.
    """

    scale: Annotated[float, Field(allow_inf_nan=False)] = 1.0

    def __post_init__(self) -> None:
        if not abs(self.scale) < float("inf"):
            raise RecipeError(f"free_rider needs a finite scale, got {self.scale}", "scale = 1.0")

    def client(self, algorithm: Algorithm, memory: Tree, given: Mapping[str, Tensor], local: Local) -> Work:
        """Skip local training, send the global model's recent change as the update, and report all steps as done."""
        own = {name: value for name, value in memory.items() if name != _SEEN}
        outcome, steps, _ = dry_run(algorithm.client(own, given, local))
        if outcome is None:
            raise RunError(f"{type(algorithm).__name__} fails with the tensors that the server has sent")
        yield from ()
        updates = {name: materialize_tensor(update) for name, update in outcome.updates.items()}
        before = branch(memory, _SEEN)
        now = given.get("parameters", given.get("shared"))
        if before and now is not None and "update" in updates:
            rounds = max(1, local.round - int(leaf(before, "round")))
            updates["update"] = (leaf(before, "model") - now) * (self.scale / rounds)
        seen = {} if now is None else {"model": now.clone(), "round": torch.tensor(local.round)}
        return outcome._replace(
            memory={**outcome.memory, _SEEN: seen},
            updates=updates,
            numbers={"steps": float(steps), **outcome.numbers},
        )
