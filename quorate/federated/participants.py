"""Clients that belong together: a volunteer takes part with several connections, and each of them is a client."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import Tensor

from quorate.federated import Server

PARTICIPANT = "participant"
"""Key of a client fact that is equal for all clients of one volunteer; set by servers that know their volunteers."""

IDENTITY = "identity"
"""Key of a client fact: a number that identifies the client's public key in secure aggregation."""
CONNECTIONS = "connections"
"""Key of a client fact that real servers set: how many times the client has connected."""


def identity_fact(public: bytes) -> float:
    """Return the fact `IDENTITY` for a public key."""
    return float(int.from_bytes(public[:6], "little"))  # which a float holds exactly


def clients_of_same_participant(server: Server, client: int) -> set[int]:
    """Return all clients that belong to the same participant as `client`, including `client` itself."""
    participant = server.facts(client).get(PARTICIPANT)
    if participant is None:
        return {client}
    return {each for each in range(server.size) if server.facts(each).get(PARTICIPANT) == participant} | {client}


class Participants:
    """Detects when a client number has been taken over by a different participant."""

    def __init__(self, server: Server) -> None:
        """Create an empty map from client numbers to the participants that hold them."""
        self._server = server
        self._of = dict[int, int]()

    def newcomers(self, clients: Iterable[int]) -> list[int]:
        """Return the `clients` whose participant is new or has changed since the last call, and remember it."""
        found = list[int]()
        for client in clients:
            participant = self._server.facts(client).get(PARTICIPANT)
            if participant is not None and self._of.get(client) != int(participant):
                self._of[client] = int(participant)
                found.append(client)
        return found

    def state(self) -> dict[str, Tensor]:
        """Return the state for a checkpoint; {} if the server does not know the participants."""
        if not self._of:
            return {}
        known = torch.full((self._server.size,), -1)
        known[list(self._of)] = torch.tensor(list(self._of.values()))
        return {"participants": known}

    def load(self, known: Tensor) -> None:
        """Restore each client's participant from the tensor that `state` returned."""
        self._of = {client: participant for client, participant in enumerate(known.tolist()) if participant >= 0}
