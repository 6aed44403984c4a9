"""Federated averaging (FedAvg): clients train locally, and the server averages their parameters.

With an outer optimizer it is FedAvgM (`momentum`), FedAdam, FedYogi or FedAdagrad.

A round, and where to read on:

1. The server selects clients and sends them the parameters: `programs/federated.py` and `federated/client_manager.py`.
2. Each client decodes them and starts the generator `FedAvg.client`: `Client.run_batch` in `federated/client.py`.
3. The generator yields local work, epochs of SGD on the client's own samples, which `train` in `federated/local.py`
   defines. It receives the trained parameters, and returns the update: the parameters before minus those after.
4. The client encodes the update and replies; its memory, e.g. the residual of error feedback, stays with it.
5. The server decodes and validates each reply, and adds up the updates, weighted by samples: `ServerModel.validate` and
   `ServerModel.update` in `federated/server_model.py`.
6. The outer optimizer steps with the average as pseudo-gradient. The default, SGD with a learning rate of 1, replaces
   the parameters by the clients' average.

Source: McMahan, Moore, Ramage, Hampson and Aguera y Arcas, "Communication-efficient learning of deep networks from
decentralized data", AISTATS 2017, algorithm 1.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar

from torch import Tensor

from quorate.core.trees import Tree
from quorate.federated.algorithms import Averaging, Outcome, Work, compute_update
from quorate.federated.local import Local


@dataclass(frozen=True)
class FedAvg(Averaging):
    """The client's half of federated averaging (steps 3 and 4 of a round); `Averaging` has the server's half."""

    sends_one_update: ClassVar[bool] = True  # differential privacy relies on it
    trains_once: ClassVar[bool] = True  # differential privacy relies on it
    has_provable_steps: ClassVar[bool] = True

    def client(self, memory: Tree, given: Mapping[str, Tensor], local: Local) -> Work:
        """Train locally, starting from the server's parameters, and return the update."""
        start = given["parameters"]
        trained = yield local.work(start)
        update = compute_update(start, trained)
        return Outcome(memory, updates={"update": update}, numbers={})
