"""Ditto: federated averaging, and for each client a personal model, regularised towards the global one.

Source: Li, Hu, Beirami and Smith, "Ditto: fair and robust federated learning through personalization", ICML 2021,
algorithm 1. A personal model starts as the first global model that the client receives.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.layout import Layout
from quorate.core.trees import Tree, leaf
from quorate.federated.algorithms import Averaging, Outcome, Work, require_not_negative
from quorate.federated.local import Local


@dataclass(frozen=True)
class Ditto(Averaging):
    """Minimise the client's loss + pull / 2 ||v - server's parameters||^2 over v, the personal model.

    Args:
        pull: regularisation strength, lambda in the paper; 0: a personal model depends on the client's samples only.
        personal_epochs: passes over the samples for the personal model; None: as many as for the global one.

    Raises:
        RecipeError: if a number is out of range.
    """

    pull: float = 0.1
    personal_epochs: int | None = None
    sends_one_update: ClassVar[bool] = True  # differential privacy relies on it
    controls_local_steps: ClassVar[bool] = True
    has_personal_models: ClassVar[bool] = True
    _trains_global_model: ClassVar[bool] = True

    def __post_init__(self) -> None:
        require_not_negative("pull", self.pull, 0.1)
        if self.personal_epochs is not None and self.personal_epochs < 1:
            raise RecipeError(
                f"`personal_epochs` must be at least 1; got {self.personal_epochs}", "personal_epochs = 1"
            )

    def client(self, memory: Tree, given: Mapping[str, Tensor], local: Local) -> Work:
        """Train the global model, then the personal model; the reply's `loss` and `steps` refer to the global model."""
        start = given["parameters"]
        own = leaf(memory, "personal") if memory else start
        epochs = local.settings.epochs
        share = epochs / (epochs + (self.personal_epochs or epochs))
        trained = yield local.work(start, share=share)
        mine = yield local.work(
            own,
            epochs=self.personal_epochs,
            purpose="personal",
            proximal=self.pull,
            anchor=start,
            share=1 - share,
        )
        return Outcome(
            {"personal": mine.parameters},
            {"update": start - trained.parameters},
            {"loss": trained.loss, "steps": float(trained.steps)},
        )

    def personal(self, parameters: Tensor, memory: Tree, layout: Layout) -> Tensor:
        """Return the client's personal model, or the global model if it has none yet."""
        return leaf(memory, "personal") if memory else parameters


EXAMPLES = (Ditto(), Ditto(pull=0.0, personal_epochs=2))
