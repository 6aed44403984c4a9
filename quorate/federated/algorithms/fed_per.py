"""FedPer: shared base layers and personal last layers, trained together.

Source: Arivazhagan, Aggarwal, Singh and Choudhary, "Federated learning with personalization layers", arXiv 1912.00818,
2019, algorithms 1 and 2.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from quorate.core.trees import Tree
from quorate.federated.algorithms import Outcome, Work
from quorate.federated.algorithms.common.personal_layers import PersonalLayers, gather_slices
from quorate.federated.local import Local


@dataclass(frozen=True)
class FedPer(PersonalLayers):
    """Train all layers, and send the update of the shared ones."""

    sends_one_update: ClassVar[bool] = True  # differential privacy relies on it
    has_personal_models: ClassVar[bool] = True

    def client(self, memory: Tree, given: Mapping[str, Tensor], local: Local) -> Work:
        """Train from the server's base layers and the client's personal ones."""
        shared, own = self.places(local.layout)
        trained = yield local.work(self.start(memory, given, local))
        return Outcome(
            {"layers": gather_slices(trained.parameters, own)},
            {"update": given["shared"] - gather_slices(trained.parameters, shared)},
            {},
        )


EXAMPLES = (FedPer(), FedPer(("0.bias", "2")))
