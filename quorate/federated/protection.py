"""Chooses how a recipe's updates are protected: as masked or encrypted integers, or with encrypted proofs."""

from __future__ import annotations

from quorate.exchange.exchange import Exchange
from quorate.federated.algorithms import Algorithm
from quorate.federated.protected_updates import ProtectedUpdates, protected_updates
from quorate.training.training import Training


def choose_protection(
    uplink: Exchange, algorithm: Algorithm, training: Training, clients: int, rounds: int = 0
) -> ProtectedUpdates | None:
    """Return how a recipe's updates are protected; None without secure aggregation.

    Args:
        clients: The number of all clients.
        rounds: The recipe's number of rounds, which clients need for encrypted proofs.
    """
    protected = protected_updates(uplink, algorithm, training, clients)
    if protected is None or not protected.has_proofs:
        return protected
    from quorate.federated.encrypted_proofs.uploads import ProvenUpdates  # needs `cryptography`

    return ProvenUpdates(protected.settings, protected.protocol, uplink, algorithm, training, clients, rounds)
