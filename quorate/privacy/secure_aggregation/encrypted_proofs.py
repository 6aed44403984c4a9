"""Encrypted proofs: the server checks that each update comes from training on committed rows, and reads neither.

One client holds the keys. Every client commits once to its encrypted rows. In each round it uploads its encrypted
update with encrypted intermediate values of its local steps. The server turns an upload into an encrypted query, of
which the key holder reveals one bit: whether all steps are right. The ciphertexts that have passed are summed.

This file holds the settings. `quorate.privacy.encrypted_proofs` has the method, and
`quorate.federated.encrypted_proofs` its use in rounds; unlike other protocols, it protects no vector of integers.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from quorate.core.errors import RecipeError


@dataclass(frozen=True)
class EncryptedProofs:
    """Secure aggregation in which the server checks the clients' training on ciphertexts.

    Args:
        key_holder: The number of the client that holds the secret keys; it must not collude with the server.
        share: The fraction of the uploads that are drawn for a check, in (0, 1].
        repeats: The number of extra uploads that a client will sign, beyond one per round, when requests are repeated.

    Raises:
        RecipeError: If a setting is out of range.
    """

    key_holder: int = 0
    share: float = 1.0
    repeats: int = 10

    def __post_init__(self) -> None:
        """Check that `share` is in (0, 1], and that `repeats` is not negative."""
        if not 0 < self.share <= 1:
            raise RecipeError(
                f"`share` is the fraction of uploads that are checked, and must be in (0, 1]; got {self.share}",
                "share = 1.0",
            )
        if self.repeats < 0:
            raise RecipeError(
                f"`repeats` is a number of uploads, and must not be negative; got {self.repeats}", "repeats = 10"
            )

    @property
    def per_round(self) -> bool:
        """False: clients are prepared only once, because each can encrypt with the key holder's public keys."""
        return False

    def check(self, clients: int, cohort: int, minimum: int) -> None:
        """Raise `RecipeError` if `key_holder` is not a valid client number."""
        if not 0 <= self.key_holder < clients:
            raise RecipeError(
                f"`key_holder` is the number of a client, 0 to {clients - 1}; got {self.key_holder}", "key_holder = 0"
            )

    def visibility(self, clients: int) -> Mapping[str, str]:
        """Return what the server, the key holder and colluding parties can read."""
        holder = f"key holder (client {self.key_holder})"
        return {
            "server": "the weighted sum of a round's updates and losses; of each client, its number of rows, whether"
            " its upload has passed, and whether it stops because its values are out of range",
            holder: "each client's number of rows, and the result of each check; of a forged upload, its error",
            "key holder with the server": "each client's rows and updates: these two must not collude",
            "a dishonest server": "a client's update, as the difference of two sums; one bit for each upload, about"
            " anything that is encrypted",
            "one client with a dishonest server": "every update, but not the key of rows",
        }
