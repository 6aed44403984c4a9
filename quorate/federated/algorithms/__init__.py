"""Federated algorithms: how clients train on a broadcast, and how the server updates the model with their replies.

An algorithm is a frozen dataclass in a file of its name: `federated/algorithms/fed_prox.py` holds `FedProx`; start with
`fed_avg.py`. `client` is a generator: it yields local work, receives the result, as often as needed, and returns. So an
engine can train many clients together. It depends on nothing but its arguments.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass
from math import inf
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from quorate.core.errors import RecipeError
from quorate.core.layout import Layout
from quorate.core.trees import Tree
from quorate.federated.local import Local, LocalSettings, LocalWork, Trained


class Outcome(NamedTuple):
    """The result of a client's round.

    Args:
        memory: the client's state until its next round; it never leaves the client.
        updates: (d,) or shorter tensors by name, as `says` declares; each one is encoded, and sent to the server.
        numbers: further numbers for the server, e.g. an effective number of steps.
    """

    memory: Tree
    updates: Mapping[str, Tensor]
    numbers: Mapping[str, float]


Work = Generator[LocalWork, Trained, Outcome]


@dataclass(frozen=True)
class Donated(Trained):
    """A result of local work whose parameters nobody but the algorithm reads, so that it may overwrite them."""


def compute_update(start: Tensor, trained: Trained) -> Tensor:
    """Return the start (d,) minus the trained parameters, in the memory of these if they are `Donated`."""
    if isinstance(trained, Donated):
        return torch.sub(start, trained.parameters, out=trained.parameters)
    return start - trained.parameters


class Combined(NamedTuple):
    """The aggregate of a round's accepted replies.

    Args:
        updates: the aggregated updates, by name.
        weights: (m,), of the replies; they sum to 1.
        numbers: of each reply.
        clients: number of all clients, selected or not.
    """

    updates: Mapping[str, Tensor]
    weights: Sequence[float]
    numbers: Sequence[Mapping[str, float]]
    clients: int


class Algorithm(Protocol):
    """The client's and the server's half of a federated algorithm."""

    def check(self, settings: LocalSettings, layout: Layout | None) -> None:
        """Refuse settings of clients that the algorithm can't use, and a model, where the layout is known.

        Raises:
            RecipeError: with settings that it can use.
        """

    def init(self, parameters: Tensor) -> Tree:
        """Return the server's initial state besides the parameters (d,)."""

    def broadcast(self, parameters: Tensor, state: Tree, layout: Layout) -> Mapping[str, Tensor]:
        """Return the tensors that clients receive, by name."""

    def says(self, parameters: Tensor, layout: Layout) -> Mapping[str, Tensor]:
        """Return tensors with the shapes and dtypes of the clients' updates, by name."""

    def tells(self) -> Sequence[str]:
        """Return the names of numbers that a reply must hold besides the common ones, finite and not negative."""

    def client(self, memory: Tree, given: Mapping[str, Tensor], local: Local) -> Work:
        """Train in one round.

        Args:
            memory: of the client's last `Outcome` that was accepted; {} in its first round.
            given: the decoded broadcast; read-only.
        """

    def weights(self, numbers: Sequence[Mapping[str, float]]) -> Sequence[float]:
        """Return the weight of each reply, not negative; weights are divided by their sum."""

    def server(self, parameters: Tensor, state: Tree, combined: Combined, layout: Layout) -> tuple[Tensor, Tree]:
        """Return the pseudo-gradient (d,) for the outer optimizer, and the new state; the arguments are read-only."""

    def personal(self, parameters: Tensor, memory: Tree, layout: Layout) -> Tensor:
        """Return the parameters (d,) that a client uses: the global model, or a personal one."""


class Averaging:
    """The defaults of most algorithms: the server broadcasts the parameters, and averages updates by samples."""

    def check(self, settings: LocalSettings, layout: Layout | None) -> None:
        """Accept all settings and models."""

    def init(self, parameters: Tensor) -> Tree:
        return {}

    def broadcast(self, parameters: Tensor, state: Tree, layout: Layout) -> Mapping[str, Tensor]:
        return {"parameters": parameters}

    def says(self, parameters: Tensor, layout: Layout) -> Mapping[str, Tensor]:
        return {"update": parameters}

    def buffers(self, like: Tensor, layout: Layout) -> int:
        """Return how many last entries of an update like this one are a model's buffers."""
        return layout.buffers if len(like) == layout.numel else 0

    def tells(self) -> Sequence[str]:
        return ()

    def weights(self, numbers: Sequence[Mapping[str, float]]) -> Sequence[float]:
        return [each["samples"] for each in numbers]

    def server(self, parameters: Tensor, state: Tree, combined: Combined, layout: Layout) -> tuple[Tensor, Tree]:
        return combined.updates["update"], state

    def personal(self, parameters: Tensor, memory: Tree, layout: Layout) -> Tensor:
        return parameters


def require_not_negative(name: str, value: float, example: float) -> None:
    """Raise RecipeError if a setting is negative, or not finite."""
    if not 0 <= value < inf:
        raise RecipeError(f"`{name}` must be finite and not negative; got {value}", f"{name} = {example:g}")
