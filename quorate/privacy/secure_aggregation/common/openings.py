"""Openings of masks: the secrets that let an auditor replay how a client protected one upload.

A client derives all randomness of an upload from one secret, the root. Given the root, the auditor runs the protocol's
own code again, and obtains the same masks, and the same encrypted seeds or shares. It can't sign for the client, so it
verifies the client's signatures instead.

With key holders, the root opens the masks of one upload, and nothing else. With pairwise masks, it opens all secrets of
the client in that round: also the masks that it shares with its neighbours, and the key to its shares of their secrets.

For the replay to match, a protocol must take all its randomness from `own.random`.
"""

from __future__ import annotations

import hashlib
import itertools
import struct
from collections.abc import Callable, Mapping, Sequence
from dataclasses import astuple, replace

import torch
from torch import Tensor

from quorate.core.keys import KEY_BYTES, SIGNATURE_BYTES, Signer, is_signed
from quorate.core.messages import Message, Ragged
from quorate.privacy.secure_aggregation import Participant, Phase, Refused, Replies, SecureAggregation
from quorate.privacy.secure_aggregation.common.pairwise_graph import KNOWN
from quorate.privacy.secure_aggregation.common.pairwise_keys import KEYS, Keys
from quorate.privacy.secure_aggregation.common.pairwise_memory import Memory
from quorate.privacy.secure_aggregation.common.vaults import MemoryVault
from quorate.privacy.secure_aggregation.pairwise import Pairwise

_ROOT = "root of the round"  # in the vault
_HEAD = struct.Struct(f"<{KEY_BYTES}sI")  # the root, and the number of rows of public keys that follow


def count_opening_bytes(protocol: SecureAggregation, clients: int) -> int:
    """Return the size in bytes of the opening that `open_masks` returns."""
    if not isinstance(protocol, Pairwise):
        return _HEAD.size
    (rows,) = protocol.request_like("shares", (), clients)["keys"]
    return _HEAD.size + rows.numel()


def make_repeatable(protocol: SecureAggregation, kind: str, own: Participant) -> Participant:
    """Return the participant with its randomness derived from the root secret, so an auditor can replay the request."""
    if not isinstance(protocol, Pairwise):
        return own  # the key of a key holder serves many rounds, and is never opened
    if kind == "keys":
        own.vault.write(_ROOT, own.random(KEY_BYTES))
    root = own.vault.read(_ROOT)
    return own if root is None else replace(own, random=_derive_random(root, kind))


def forget_root(kind: str, own: Participant) -> None:
    """Delete the round's root secret after the `survivors` request, when the derived secrets are no longer needed."""
    if kind == "survivors":
        own.vault.delete(_ROOT)


def open_masks(protocol: SecureAggregation, own: Participant) -> tuple[Participant, bytes]:
    """Return a participant with replayable randomness for the next upload, and the secret opening of its masks.

    Raises:
        Refused: if the client has no masks for this round.
    """
    root, rows = own.random(KEY_BYTES), list[bytes]()
    if isinstance(protocol, Pairwise):
        rows = [KEYS.pack(*astuple(keys)) for keys in Memory.read(own).keys.values()]
        root = own.vault.read(_ROOT) or root  # without it, the masks are used up, and `protect` refuses
    opening = _HEAD.pack(root, len(rows)) + b"".join(rows)
    repeatable = replace(own, random=_derive_random(root, "train"))
    return repeatable, opening.ljust(count_opening_bytes(protocol, own.clients), b"\0")


def record_phase(transcripts: Mapping[int, bytes], phase: Phase, replies: Replies) -> dict[int, bytes]:
    """Update each client's transcript digest with a `shares` phase, i.e. the data exchanged with its neighbours.

    The server passes them to the auditor: an upload must be masked by the secrets whose shares the neighbours hold.
    """
    updated = {}
    for client, reply in replies.items():
        request = phase.requests[client]
        (stages,) = request["stages"]
        if int(stages.max()) == KNOWN:
            updated[client] = _digest(b"", stages, request["keys"][0], reply["sealed"][0])
        elif client in transcripts:
            updated[client] = _digest(transcripts[client], stages)
    return updated


def repeat_participant(
    protocol: SecureAggregation,
    opening: bytes,
    tail: Tensor,
    transcript: bytes,
    *,
    number: int,
    clients: int,
    round: int,
    identity: bytes,
) -> Callable[[], Participant]:
    """Rebuild a client's state before an upload from its opening; return a factory of copies, one per `protect` call.

    Args:
        opening: The result of the client's `open_masks`.
        tail: The last tensor of the upload, which follows the masked words.
        transcript: The client's digest from `record_phase`; empty for protocols without shares.
        number: The client's number.
        clients: The number of all clients.
        identity: The client's public key.

    Raises:
        Refused: if the opening does not lead to the keys and shares that the client has sent.
    """
    root, count = _HEAD.unpack_from(opening)
    public, vault = tail.numpy().tobytes(), MemoryVault()
    rows = opening[_HEAD.size : _HEAD.size + count * KEYS.size]
    signatures = [public[-SIGNATURE_BYTES:]]
    signatures += [keys.signature for each in KEYS.iter_unpack(rows) if (keys := Keys(*each)).identity == identity]
    own = Participant(number, clients, round, 0, vault, _EarlierSignatures(identity, signatures), bytes)
    if isinstance(protocol, Pairwise):
        if not rows:
            raise Refused("the opening names no neighbours")
        final = public[:clients]
        stages = _to_tensor(bytes(min(stage, KNOWN) for stage in final))
        request: dict[str, Message] = {"stages": (stages,), "keys": Ragged((_to_tensor(rows).view(-1, KEYS.size),))}
        if int(stages.max()) != KNOWN:
            raise Refused("the upload names no clients of the round")
        protocol.reply("keys", {}, (), replace(own, random=_derive_random(root, "keys")))
        (sealed,) = protocol.reply("shares", request, (), replace(own, random=_derive_random(root, "shares")))["sealed"]
        if _digest(_digest(b"", stages, request["keys"][0], sealed), _to_tensor(final)) != transcript:
            raise Refused("the opened secrets are not those whose shares the neighbours have received")
        replace(Memory.read(own), stages=final).write(own)

    def make_view() -> Participant:
        """Return a fresh copy of the rebuilt participant, with its own vault and replayed randomness."""
        copied = MemoryVault()
        copied.content.update(vault.content)
        return replace(own, vault=copied, random=_derive_random(root, "train"))

    return make_view


class _EarlierSignatures(Signer):
    """A `Signer` without the private key: it replays signatures that the client has already made."""

    def __init__(self, public: bytes, signatures: Sequence[bytes]) -> None:
        self._public, self._signatures = public, signatures

    @property
    def public(self) -> bytes:
        """The client's public signing key."""
        return self._public

    def sign(self, content: bytes) -> bytes:
        """Return the stored signature that is valid for `content`; raise `Refused` if there is none."""
        for signature in self._signatures:
            if is_signed(self._public, content, signature):
                return signature
        raise Refused("the keys or seeds that the client has opened differ from those that it signed")


def _derive_random(root: bytes, purpose: str) -> Callable[[int], bytes]:
    """Return a deterministic source of pseudorandom bytes, derived from a root secret and a purpose."""
    calls, label = itertools.count(), b"quorate opening 1 " + purpose.encode()
    return lambda count: hashlib.shake_256(root + struct.pack("<Q", next(calls)) + label).digest(count)


def _digest(before: bytes, *tensors: Tensor) -> bytes:
    """Extend the SHA-256 hash chain `before` with the contents of tensors."""
    parts = (hashlib.sha256(tensor.numpy().tobytes()).digest() for tensor in tensors)
    return hashlib.sha256(before + b"".join(parts)).digest()


def _to_tensor(content: bytes) -> Tensor:
    """Copy bytes into a flat uint8 tensor."""
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)
