"""Vaults that store a client's protocol secrets in memory or in a folder, and the client's identity key."""

from __future__ import annotations

import os
from base64 import b64decode, b64encode
from collections.abc import Mapping
from pathlib import Path

from quorate.core.errors import DataError
from quorate.core.files import read_bounded, require_private, sync_folder, write_atomically
from quorate.core.keys import KEY_BYTES, Signer
from quorate.core.settings import PrivacySettings
from quorate.privacy.secure_aggregation import Certificate, Participant, Vault

_IDENTITY = "identity"  # the private key of a simulated client, in its vault


class MemoryVault:
    """A vault in memory, for simulated clients."""

    def __init__(self) -> None:
        self.content: dict[str, bytes] = {}

    def read(self, name: str) -> bytes | None:
        return self.content.get(name)

    def write(self, name: str, content: bytes) -> None:
        self.content[name] = content

    def delete(self, name: str) -> None:
        self.content.pop(name, None)


class FolderVault:
    """A vault in a folder that only its owner can read.

    Args:
        folder: created if it is missing; no other process may use it.
    """

    def __init__(self, folder: Path) -> None:
        """Create the folder for a client's secrets if it is missing, accessible only to its owner."""
        self._folder = folder
        if not folder.exists():
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            for each in folder.parents[:2]:  # the folder of the client's state in a run may be new, too
                sync_folder(each)

    def read(self, name: str) -> bytes | None:
        try:
            return (self._folder / name).read_bytes()
        except FileNotFoundError:
            return None

    def write(self, name: str, content: bytes) -> None:
        """Write a secret atomically to a private file, and flush the folder to disk."""
        write_atomically(self._folder / name, content, private=True)
        sync_folder(self._folder)  # else a power failure could bring back masks that have been used

    def delete(self, name: str) -> None:
        (self._folder / name).unlink(missing_ok=True)


class SimulatedSecrets:
    """The identities and vaults of clients in one process, which a simulation keeps in its checkpoints.

    Args:
        clients: number of all clients.
        settings: the recipe's [privacy] settings.
    """

    def __init__(self, clients: int, settings: PrivacySettings) -> None:
        self._clients, self._minimum = clients, settings.min_clients
        self._known: dict[int, tuple[MemoryVault, Signer]] = {}

    def participant(self, number: int, round: int) -> Participant:
        """Return a client's `Participant` for a round, creating its identity and vault on first use."""
        if number not in self._known:
            self._add(number, {_IDENTITY: os.urandom(KEY_BYTES)})
        vault, signer = self._known[number]
        return Participant(number, self._clients, round, self._minimum, vault, signer, os.urandom)

    def state(self) -> dict[str, dict[str, str]]:
        """Return all secrets as a JSON value."""
        return {
            str(number): {name: b64encode(content).decode() for name, content in vault.content.items()}
            for number, (vault, _) in self._known.items()
        }

    def load(self, state: Mapping[str, Mapping[str, str]]) -> None:
        """Restore the secrets that `state` returned."""
        self._known.clear()
        for number, secrets in state.items():
            self._add(int(number), {name: b64decode(text) for name, text in secrets.items()})

    def _add(self, number: int, secrets: Mapping[str, bytes]) -> None:
        """Register a client with a vault that holds these secrets, and a signer for its identity key."""
        vault = MemoryVault()
        vault.content.update(secrets)
        self._known[number] = vault, Signer(secrets[_IDENTITY])


class ClientSecrets:
    """The identity and the vaults of one real client.

    Args:
        home: the client's folder; the key in it, `identity.key`, is created if it is missing.
        clients: number of all clients.
        settings: the recipe's [privacy] settings.
        certificate: the certificate that signs a changed identity; None: other clients accept no new identity.
        pinned: the only public keys that other clients may have; None: any.
    """

    def __init__(
        self,
        home: Path,
        clients: int,
        settings: PrivacySettings,
        certificate: Certificate | None = None,
        pinned: frozenset[bytes] | None = None,
    ) -> None:
        """Load or create the client's signing key in `home`, and start with a vault in memory."""
        home.mkdir(parents=True, exist_ok=True)
        self.signer = identity(home)
        self._clients = clients
        self._settings = settings
        self._certificate = certificate
        self._pinned = pinned
        self._vault: Vault = MemoryVault()
        self._members = None if settings.members is None else tuple(map(bytes.fromhex, settings.members))

    def use_run_vault(self, folder: Path) -> None:
        """Switch to the vault in the `secrets` subfolder of a run folder."""
        self._vault = FolderVault(folder / "secrets")

    def participant(self, number: int, round: int) -> Participant:
        """Return this client's `Participant` for a round."""
        least = self._settings.min_clients
        own = self._vault, self.signer, os.urandom, self._members, self._certificate
        return Participant(number, self._clients, round, least, *own, pinned=self._pinned)


def identity(home: Path) -> Signer:
    """Load the signing key that identifies the client from its folder, creating the key if it is missing."""
    return Signer(load_private_key(home / "identity.key"))


def load_private_key(path: Path) -> bytes:
    """Return the secret bytes in a key file, which is created if it is missing.

    Raises:
        DataError: if the file is damaged, or others can read it.
    """
    if not path.exists():
        write_atomically(path, os.urandom(KEY_BYTES).hex().encode() + b"\n", private=True)
        sync_folder(path.parent)
    require_private(path)
    content = read_bounded(path, 4 * KEY_BYTES, "key").decode("ascii", "replace").strip()
    if len(content) != 2 * KEY_BYTES or set(content) - set("0123456789abcdef"):
        raise DataError(f"`{path}` is not a key of {2 * KEY_BYTES} hexadecimal digits", "restore it from a backup")
    return bytes.fromhex(content)
