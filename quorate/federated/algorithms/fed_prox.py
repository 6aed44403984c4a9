"""FedProx: federated averaging with a proximal term that keeps clients near the server's parameters.

Source: Li, Sahu, Zaheer, Sanjabi, Talwalkar and Smith, "Federated optimization in heterogeneous networks", MLSys 2020,
algorithm 2; clients are weighted by samples, as in its experiments. Its inexact solutions are clients that do fewer
steps.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from quorate.core.trees import Tree
from quorate.federated.algorithms import Averaging, Outcome, Work, compute_update, require_not_negative
from quorate.federated.local import Local


@dataclass(frozen=True)
class FedProx(Averaging):
    """Minimise the client's loss + mu / 2 ||w - server's parameters||^2; with mu = 0 it is federated averaging.

    Args:
        mu: factor of the proximal term; the source uses 0.001, 0.01, 0.1 and 1.

    Raises:
        RecipeError: if mu is negative.
    """

    mu: float = 0.01
    sends_one_update: ClassVar[bool] = True  # differential privacy relies on it
    trains_once: ClassVar[bool] = True  # differential privacy relies on it
    has_provable_steps: ClassVar[bool] = True
    controls_local_steps: ClassVar[bool] = True

    def __post_init__(self) -> None:
        require_not_negative("mu", self.mu, 0.01)

    def client(self, memory: Tree, given: Mapping[str, Tensor], local: Local) -> Work:
        """Train with the proximal term."""
        trained = yield local.work(given["parameters"], proximal=self.mu)
        return Outcome(memory, {"update": compute_update(given["parameters"], trained)}, {})
