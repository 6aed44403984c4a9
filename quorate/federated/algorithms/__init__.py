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
        numbers: additional scalars for the server, e.g. an effective number of steps.
    """

    memory: Tree
    updates: Mapping[str, Tensor]
    numbers: Mapping[str, float]


Work = Generator[LocalWork, Trained, Outcome]
"""A client's part of a round: a generator that yields local training, receives its result, and returns an `Outcome`."""


@dataclass(frozen=True)
class Donated(Trained):
    """A local training result whose parameters only the algorithm reads, so that it may overwrite them in place."""


def compute_update(start: Tensor, trained: Trained) -> Tensor:
    """Return `start` (d,) minus the trained parameters, reusing their memory if `trained` is `Donated`."""
    if isinstance(trained, Donated):
        return torch.sub(start, trained.parameters, out=trained.parameters)
    return start - trained.parameters


class Combined(NamedTuple):
    """The aggregate of a round's accepted replies.

    Args:
        updates: the aggregated updates, by name.
        weights: (m,) weights of the replies; they sum to 1.
        numbers: the scalars reported in each reply.
        clients: total number of clients, selected or not.
    """

    updates: Mapping[str, Tensor]
    weights: Sequence[float]
    numbers: Sequence[Mapping[str, float]]
    clients: int


class Algorithm(Protocol):
    """The client's and the server's half of a federated algorithm."""

    def check(self, settings: LocalSettings, layout: Layout | None) -> None:
        """Reject client settings that the algorithm can't use, and also an unsuitable model if `layout` is given.

        Raises:
            RecipeError: with a hint that names usable settings.
        """

    def init(self, parameters: Tensor) -> Tree:
        """Return the server's initial state besides the parameters (d,)."""

    def broadcast(self, parameters: Tensor, state: Tree, layout: Layout) -> Mapping[str, Tensor]:
        """Return the tensors that clients receive, by name."""

    def says(self, parameters: Tensor, layout: Layout) -> Mapping[str, Tensor]:
        """Return template tensors that have the shapes and dtypes of the clients' updates, by name."""

    def tells(self) -> Sequence[str]:
        """Return the names of extra scalars that each reply must contain.

        Their values must be finite and non-negative.
        """

    def client(self, memory: Tree, given: Mapping[str, Tensor], local: Local) -> Work:
        """Train one client for one round.

        Args:
            memory: the memory from the client's last accepted `Outcome`; {} in its first round.
            given: the decoded broadcast; read-only.
        """

    def weights(self, numbers: Sequence[Mapping[str, float]]) -> Sequence[float]:
        """Return the weight of each reply, not negative; weights are divided by their sum."""

    def server(self, parameters: Tensor, state: Tree, combined: Combined, layout: Layout) -> tuple[Tensor, Tree]:
        """Return the pseudo-gradient (d,) for the outer optimizer, and the new state; the arguments are read-only."""

    def personal(self, parameters: Tensor, memory: Tree, layout: Layout) -> Tensor:
        """Return the parameters (d,) that a client uses: the global model, or a personal one."""


class Averaging:
    """Defaults for most algorithms: the server broadcasts the parameters, and averages updates by sample count."""

    def check(self, settings: LocalSettings, layout: Layout | None) -> None:
        """Accept all settings and models."""

    def init(self, parameters: Tensor) -> Tree:
        """Return an empty server state."""
        return {}

    def broadcast(self, parameters: Tensor, state: Tree, layout: Layout) -> Mapping[str, Tensor]:
        """Return the tensors that clients receive: only the global parameters."""
        return {"parameters": parameters}

    def says(self, parameters: Tensor, layout: Layout) -> Mapping[str, Tensor]:
        """Return the template of a client's upload: one `update` shaped like the parameters."""
        return {"update": parameters}

    def buffers(self, like: Tensor, layout: Layout) -> int:
        """Return how many trailing elements of an update shaped like `like` are model buffers."""
        return layout.buffers if len(like) == layout.numel else 0

    def tells(self) -> Sequence[str]:
        """Return the names of the extra scalars that a reply must contain: none by default."""
        return ()

    def weights(self, numbers: Sequence[Mapping[str, float]]) -> Sequence[float]:
        """Return each reply's sample count as its aggregation weight."""
        return [each["samples"] for each in numbers]

    def server(self, parameters: Tensor, state: Tree, combined: Combined, layout: Layout) -> tuple[Tensor, Tree]:
        """Return the aggregated update as the pseudo-gradient, and the unchanged server state."""
        return combined.updates["update"], state

    def personal(self, parameters: Tensor, memory: Tree, layout: Layout) -> Tensor:
        """Return the global parameters, since clients have no personal model by default."""
        return parameters


def require_not_negative(name: str, value: float, example: float) -> None:
    """Raise RecipeError if a setting is negative, or not finite."""
    if not 0 <= value < inf:
        raise RecipeError(f"`{name}` must be finite and not negative; got {value}", f"{name} = {example:g}")
