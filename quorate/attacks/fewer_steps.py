"""Fewer steps: a client of a federation does only some of its local steps, and reports all of them as done."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Annotated

from pydantic import Field
from torch import Tensor

from quorate.attacks import Attack
from quorate.core.errors import RecipeError
from quorate.core.trees import Tree
from quorate.federated.algorithms import Algorithm, Outcome, Work
from quorate.federated.local import Local, limit_steps


@dataclass(frozen=True)
class FewerSteps(Attack):
    """Do only a fraction of the local steps (at least one), but report all of them.

    It saves computation. The update resembles that of a client with easy data: shorter than the others, in a good
    direction. The model converges more slowly. No rule that compares updates distinguishes it from honest ones.

    Args:
        share: the fraction of its steps that the client does, in (0, 1).

    Raises:
        RecipeError: if the share is out of range.
    """

    share: Annotated[float, Field(gt=0, lt=1)] = 0.1

    def __post_init__(self) -> None:
        if not 0 < self.share < 1:
            raise RecipeError(f"fewer_steps needs a share of the steps in (0, 1), got {self.share}", "share = 0.1")

    def client(self, algorithm: Algorithm, memory: Tree, given: Mapping[str, Tensor], local: Local) -> Work:
        """Truncate all local training, and report the planned number of steps to the algorithm."""
        honest, reported = algorithm.client(memory, given, local), 0
        try:
            work = next(honest)
            while True:
                planned = len(work.sizes)
                trained = yield limit_steps(work, math.ceil(self.share * planned))
                reported += planned
                work = honest.send(replace(trained, steps=planned))
        except StopIteration as stop:
            outcome: Outcome = stop.value
        return outcome._replace(numbers={"steps": float(reported), **outcome.numbers})
