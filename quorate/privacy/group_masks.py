"""Pairwise masks between groups of replicas: they hide the update of each group, and cancel in the sum of all groups.

The members of a group compute the same update. They share a group key, from which all derive the same masks, so that
their protected messages have equal bits, too. Every two groups agree on a key by X25519. For each message both derive a
stream from it; one group adds the stream, the other subtracts it.

Any member of a group can do this, so that no mask is lost while one member is left. Whoever sees the protected messages
can remove the masks of a group only with a key from every other group. Their members know the updates of these groups
anyway, and hence, from the sum, the remaining one: no protocol that reveals the sum could hide more.

The group key is agreed on although some members may be malicious. Each member encrypts a random secret to all members.
The randomness of this encryption follows from the secret, so that a member who has decrypted it can recompute what the
others have received. A secret that was not sent to all is ignored by all.

The public keys are not authenticated here: whoever can alter messages between workers can impersonate them.

Sources: Bonawitz et al., "Practical secure aggregation for privacy-preserving machine learning", CCS 2017, section 4
(masks that cancel), there between single clients; Fujisaki and Okamoto, "Secure integration of asymmetric and symmetric
encryption schemes", CRYPTO 1999 (randomness that follows from the content).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from torch import Tensor

from quorate.core.errors import DataError, RunError
from quorate.core.keys import KEY_BYTES, SEALED_BYTES, Unsealer, seal
from quorate.privacy.secure_aggregation.common.masks import add_mask

SEALED_SECRET_BYTES = KEY_BYTES + SEALED_BYTES
"""The length of a secret that is encrypted to one member."""
_LABEL = b"quorate group secret"


def derive_key(secret: bytes, *purpose: str | int) -> bytes:
    """Derive a 32-byte key for a purpose by HKDF; it reveals neither the secret nor the keys for other purposes."""
    return HKDF(SHA256(), KEY_BYTES, None, f"quorate {purpose}".encode()).derive(secret)


def seal_to_all(secret: bytes, members: Sequence[bytes]) -> bytes:
    """Encrypt a secret to each member of a group, in their order; equal arguments give equal bytes.

    Args:
        secret: 32 random bytes.
        members: the members' public keys; the slot of an invalid key is filled with zeros.
    """
    sealed = []
    for index, public in enumerate(members):
        try:
            sealed.append(seal(secret, public, _LABEL, derive_key(secret, "ephemeral", index)))
        except ValueError:
            sealed.append(bytes(SEALED_SECRET_BYTES))
    return b"".join(sealed)


def agree_on_key(own: Unsealer, members: Sequence[bytes], sealed: Sequence[bytes]) -> bytes:
    """Derive the group key from the members' sealed secrets, ignoring invalid ones; all honest members get the same.

    Args:
        own: this member's private key.
        members: the public keys of all members.
        sealed: each member's message to all others: the result of `seal_to_all`, or arbitrary bytes from an attacker.

    Raises:
        RunError: if this member's own secret is missing, so that the messages were altered.
    """
    place, secrets = members.index(own.public) * SEALED_SECRET_BYTES, []
    for each in sealed:
        try:
            secret = own.open(each[place : place + SEALED_SECRET_BYTES], _LABEL)
        except DataError:
            continue
        if len(secret) == KEY_BYTES and seal_to_all(secret, members) == each:
            secrets.append(secret)
    if not secrets:
        raise RunError("no member of the group has sent a valid secret", "check the connections between the workers")
    return derive_key(b"".join(secrets), "group key")


def public_key(group_key: bytes) -> bytes:
    """Return a group's public key, 32 bytes."""
    return _derive_private_key(group_key).public_key().public_bytes_raw()


@dataclass(frozen=True)
class Masks:
    """The masks of one message of a group; an auditor who is given them can recompute this message, and no other.

    Args:
        streams: pairs of a key and its factor, 1 or -1.
    """

    streams: tuple[tuple[bytes, int], ...]

    def add(self, words: Tensor) -> Tensor:
        """Return a copy of integer words of any width with the masks added, modulo their range."""
        protected = words.clone()
        for key, factor in self.streams:
            add_mask((protected,), key, factor)
        return protected


@dataclass(frozen=True)
class PairKeys:
    """The keys that a group shares with each other group.

    Args:
        group: this group's index.
        keys: the shared keys, 32 bytes each, by the other group's index.
    """

    group: int
    keys: Mapping[int, bytes]

    def masks(self, groups: Sequence[int], *purpose: str | int) -> Masks:
        """Return the masks of a message; they cancel in the sum over these groups.

        Args:
            groups: the indices of the groups whose messages are summed.
            purpose: a unique name for the message; reusing a name would reveal the difference of the two messages.
        """
        named = (*purpose, "of groups", *sorted(groups))
        others = [other for other in groups if other != self.group]
        return Masks(tuple((derive_key(self.keys[each], *named), 1 if self.group < each else -1) for each in others))


def pair_keys(group_key: bytes, group: int, publics: Sequence[bytes]) -> PairKeys:
    """Derive by X25519 the key that a group shares with each other group.

    Args:
        group: this group's index.
        publics: the public keys of all groups.

    Raises:
        RunError: if a public key is invalid.
    """
    private, keys = _derive_private_key(group_key), {}
    for other, public in enumerate(publics):
        if other != group:
            try:
                shared = private.exchange(X25519PublicKey.from_public_bytes(public))
            except ValueError as error:
                raise RunError(f"the majority of group {other} sent an invalid public key") from error
            both = sorted((publics[group].hex(), public.hex()))
            keys[other] = derive_key(shared, "pair of groups", *both)
    return PairKeys(group, keys)


def _derive_private_key(group_key: bytes) -> X25519PrivateKey:
    """Derive a group's X25519 private key from its group key."""
    return X25519PrivateKey.from_private_bytes(derive_key(group_key, "key exchange"))
