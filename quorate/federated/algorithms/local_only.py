"""Local training without communication, the baseline of federated learning: the global model stays as it was.

The result is the clients' personal models: evaluate those.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch import Tensor

from quorate.core.layout import Layout
from quorate.core.trees import Tree, leaf
from quorate.federated.algorithms import Averaging, Combined, Outcome, Work
from quorate.federated.local import Local


@dataclass(frozen=True)
class LocalOnly(Averaging):
    """Train each client on its own data only; the broadcast and the updates are empty."""

    has_personal_models: ClassVar[bool] = True
    averages_no_models: ClassVar[bool] = True

    def broadcast(self, parameters: Tensor, state: Tree, layout: Layout) -> Mapping[str, Tensor]:
        """Return an empty broadcast, since clients receive no tensors."""
        return {}

    def says(self, parameters: Tensor, layout: Layout) -> Mapping[str, Tensor]:
        """Return no update templates, since clients upload no tensors."""
        return {}

    def client(self, memory: Tree, given: Mapping[str, Tensor], local: Local) -> Work:
        """Continue training the client's personal model, and send no update."""
        trained = yield local.work(leaf(memory, "parameters") if memory else local.initial)
        return Outcome({"parameters": trained.parameters}, {}, {})

    def server(self, parameters: Tensor, state: Tree, combined: Combined, layout: Layout) -> tuple[Tensor, Tree]:
        """Return a zero pseudo-gradient and the unchanged server state."""
        return torch.zeros_like(parameters), state

    def personal(self, parameters: Tensor, memory: Tree, layout: Layout) -> Tensor:
        """Return the client's personal model, or the global model if it has none yet."""
        return leaf(memory, "parameters") if memory else parameters
