"""FedRep: a shared representation, and personal heads that clients train before they update the representation.

Source: Collins, Hassani, Mokhtari and Shakkottai, "Exploiting shared representations for personalized federated
learning", ICML 2021, algorithm 1; clients are weighted by samples.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.trees import Tree
from quorate.federated.algorithms import Outcome, Work
from quorate.federated.algorithms.common.personal_layers import PersonalLayers, gather_slices
from quorate.federated.local import Local


@dataclass(frozen=True)
class FedRep(PersonalLayers):
    """Train the personal layers with the shared ones frozen, then the shared ones with the personal ones frozen.

    Args:
        head_epochs: passes over the client's samples for the personal layers, at least 1. The recipe's `epochs` applies
            to the shared layers; the paper uses 1.

    Raises:
        RecipeError: if a number is out of range.
    """

    head_epochs: int = 10
    sends_one_update: ClassVar[bool] = True  # differential privacy relies on it
    controls_local_steps: ClassVar[bool] = True
    has_personal_models: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.head_epochs < 1:
            raise RecipeError(f"`head_epochs` must be at least 1; got {self.head_epochs}", "head_epochs = 10")

    def client(self, memory: Tree, given: Mapping[str, Tensor], local: Local) -> Work:
        """Train the head, then the representation."""
        shared, own = self.places(local.layout)
        share = self.head_epochs / (self.head_epochs + local.settings.epochs)
        start = self.start(memory, given, local)
        head = yield local.work(start, epochs=self.head_epochs, purpose="head", trainable=own, share=share)
        trained = yield local.work(head.parameters, trainable=shared, share=1 - share)
        return Outcome(
            {"layers": gather_slices(trained.parameters, own)},
            {"update": given["shared"] - gather_slices(trained.parameters, shared)},
            {},
        )


EXAMPLES = (FedRep(), FedRep(("0.bias", "2"), head_epochs=1))
