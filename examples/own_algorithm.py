"""A federated algorithm of your own: `quorate run examples/own_algorithm.toml`.

Each client starts between the server's parameters and its own last ones.

An algorithm must not modify its arguments or keep state on `self`, and takes random numbers only from `local.rand`.
`quorate/federated/algorithms/common/properties.py` lists the properties that it can declare, such as for DP-SGD.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from torch import Tensor

from quorate.core.trees import Tree, leaf
from quorate.federated.algorithms import Averaging, Outcome, Work
from quorate.federated.local import Local


@dataclass(frozen=True)
class Halfway(Averaging):
    """Federated averaging with personal starting points; the fields are keys of the recipe's [algorithm] table.

    Args:
        own: weight of the client's last parameters in its starting point; 0: start from the server's.
    """

    own: float = 0.5

    def client(self, memory: Tree, given: Mapping[str, Tensor], local: Local) -> Work:
        """Yield the local training, and return the client's new memory, its update, and numbers for the server."""
        server = given["parameters"]
        start = server.lerp(leaf(memory, "parameters"), self.own) if memory else server
        trained = yield local.work(start)
        return Outcome({"parameters": trained.parameters}, {"update": server - trained.parameters}, {})
