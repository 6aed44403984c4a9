"""The client's part of audits under secure aggregation: each upload carries an opening that only its auditor can read.

The opening holds the secret from which the upload's masks follow, encrypted to the auditor. The client signs it
together with the request, the masked words and the numbers of its reply. Since every upload has an opening, the server
draws without asking the client, which can neither learn of the draw in time nor refuse to open.
"""

from __future__ import annotations

import hashlib
import json
import struct
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import torch

from quorate.core.keys import KEY_BYTES, SEALED_BYTES, SIGNATURE_BYTES, Unsealer, is_signed, seal
from quorate.core.messages import Message
from quorate.federated import InMemoryReply, Reply, Request
from quorate.federated.protected_updates import NAME, OPENING, ProtectedUpdates
from quorate.privacy.secure_aggregation import Participant, Refused
from quorate.privacy.secure_aggregation.common.openings import (
    count_opening_bytes,
    forget_root,
    make_repeatable,
    open_masks,
)
from quorate.privacy.secure_aggregation.common.vaults import SimulatedSecrets

_LABEL = b"quorate audited upload 1"
_HEAD = struct.Struct("<??32s")  # see `Opening`
_SIMULATED_KEY = "auditor key"


class AuditedClients(Protocol):
    """What openings need of a `quorate.federated.client.Client`, which documents these attributes."""

    @property
    def size(self) -> int:
        """The number of clients."""
        ...

    @property
    def protected(self) -> ProtectedUpdates | None:
        """The secure-aggregation encoding of updates; None if the server reads each update."""
        ...

    @property
    def simulated_secrets(self) -> SimulatedSecrets:
        """The secure-aggregation keys of simulated clients."""
        ...

    @property
    def withholds_loss(self) -> bool:
        """Whether replies omit the training loss."""
        ...

    @property
    def withholds_measures(self) -> bool:
        """Whether replies omit the metrics of the model that the client has received."""
        ...


class Opening(NamedTuple):
    """The data about an upload that a client reveals to its auditor.

    Args:
        withholds_loss: Whether the rules of the client's site keep its loss out of the sum.
        withholds_measures: Whether those rules keep its metric of the model out of the sum.
        task: The digest of the settings of the task that the server has announced.
        masks: The opening of the upload's masks.
    """

    withholds_loss: bool
    withholds_measures: bool
    task: bytes
    masks: bytes


@dataclass(frozen=True)
class Openings:
    """Attaches an opening to each upload of a client.

    Args:
        tolerance: The recipe's audit tolerance; see `quorate.federated.auditing.audits.Auditor`.
        auditor: The public key of the client's auditor; None: that of the simulated one.
        task: The SHA-256 of the settings of the task that the server has announced, such as a table's columns.
    """

    tolerance: float = 0.0
    auditor: bytes | None = None
    task: bytes = bytes(32)

    def describe(self, protected: ProtectedUpdates) -> dict[str, Message]:
        """Return the shape of the sealed and signed opening in a reply, by its name."""
        size = SEALED_BYTES + _HEAD.size + count_opening_bytes(protected.protocol, protected.clients) + SIGNATURE_BYTES
        return {OPENING: (torch.empty(size, dtype=torch.uint8),)}

    def reply(self, protected: ProtectedUpdates, request: Request, own: Participant) -> InMemoryReply:
        """Handle a secure-aggregation request, with randomness that the auditor can reproduce."""
        reply = protected.reply(request, make_repeatable(protected.protocol, request.kind, own))
        forget_root(request.kind, own)
        return reply

    def protect(
        self,
        clients: AuditedClients,
        messages: Mapping[str, Message],
        numbers: Mapping[str, float],
        request: Request,
        own: Participant,
    ) -> tuple[dict[str, Message], dict[str, float]]:
        """Return what a client uploads, with the opening; see `ProtectedUpdates.protect`."""
        protected = clients.protected
        assert protected is not None
        repeatable, masks = open_masks(protected.protocol, own)
        uploaded, told = protected.protect(messages, numbers, request, repeatable)
        content = _HEAD.pack(clients.withholds_loss, clients.withholds_measures, self.task) + masks
        auditor = self.auditor or get_simulated_key(clients).public
        try:
            sealed = seal(content, auditor, _sealing_label(own.number, request.round, own.signer.public))
        except ValueError as error:
            raise Refused(f"the auditor's key {auditor.hex()} is not valid", "correct it in [privacy]") from error
        signature = own.signer.sign(_signed_content(own.number, digest_request(request), uploaded[NAME], told, sealed))
        return {**uploaded, OPENING: (torch.frombuffer(bytearray(sealed + signature), dtype=torch.uint8),)}, told


def get_simulated_key(clients: AuditedClients) -> Unsealer:
    """Return the key of a simulation's auditor, which checkpoints hold with the secrets of the clients."""
    own = clients.simulated_secrets.participant(clients.size, 0)
    if own.vault.read(_SIMULATED_KEY) is None:
        own.vault.write(_SIMULATED_KEY, own.random(KEY_BYTES))
    return Unsealer(own.vault.read(_SIMULATED_KEY))


def is_signed_upload(reply: Reply, request: bytes, identity: bytes) -> bool:
    """Return whether a client has signed all of an upload as its reply to a request.

    Args:
        request: The result of `digest_request`.
        identity: The client's public key.
    """
    content = reply.message(OPENING)[0].numpy().tobytes()
    sealed, signature = content[:-SIGNATURE_BYTES], content[-SIGNATURE_BYTES:]
    return is_signed(
        identity, _signed_content(reply.client, request, reply.message(NAME), reply.numbers, sealed), signature
    )


def unseal_opening(reply: Reply, identity: bytes, key: Unsealer) -> Opening:
    """Return the opening of an upload.

    Args:
        identity: The client's public key.
        key: The auditor's private key.

    Raises:
        DataError: if it is not encrypted to this auditor, or is of another client or round.
    """
    sealed = reply.message(OPENING)[0].numpy().tobytes()[:-SIGNATURE_BYTES]
    content = key.open(sealed, _sealing_label(reply.client, reply.round, identity))
    withholds_loss, withholds_measures, task = _HEAD.unpack_from(content)
    return Opening(withholds_loss, withholds_measures, task, content[_HEAD.size :])


def digest_request(request: Request) -> bytes:
    """Return the SHA-256 of a request's kind, round, tensors and numbers."""
    return _digest([request.kind, request.round], request.tensors, request.numbers)


def _signed_content(client: int, request: bytes, upload: Message, numbers: Mapping[str, float], sealed: bytes) -> bytes:
    """Return the bytes that a client signs: the request digest, its upload and numbers, and the sealed opening."""
    return _LABEL + request + _digest([client], {NAME: upload}, numbers) + sealed


def _digest(head: list[object], messages: Mapping[str, Message], numbers: Mapping[str, float]) -> bytes:
    """Return the SHA-256 of a JSON header, the messages' tensors, and the numbers."""
    tensors = [(name, tensor) for name in sorted(messages) for tensor in messages[name]]
    shapes = [[name, str(tensor.dtype), list(tensor.shape)] for name, tensor in tensors]
    values = {name: float(value) for name, value in numbers.items()}
    digest = hashlib.sha256(json.dumps([head, shapes, values], sort_keys=True).encode())
    for _, tensor in tensors:
        if tensor.numel():
            digest.update(tensor.detach().contiguous().reshape(-1).view(torch.uint8).numpy().data)
    return digest.digest()


def _sealing_label(client: int, round: int, identity: bytes) -> bytes:
    """Return the label that binds a sealed opening to its client, round and public key."""
    return _LABEL + struct.pack("<IQ", client, round) + identity
