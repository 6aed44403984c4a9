"""Receipts: a client signs the digests of each upload, so that the key holder can recognise it without reading it.

A receipt binds keys, model and statement, so a client with a different recipe is refused, and not accused of forgery.
"""

from __future__ import annotations

import hashlib
import struct
from dataclasses import astuple, dataclass, replace

import torch
from torch import Tensor

from quorate.core.errors import DataError
from quorate.core.keys import SIGNATURE_BYTES, Signer, is_signed

_FIELDS = struct.Struct("<IIId32s32s32s32s32s32s32s")
_PURPOSE = b"quorate encrypted proofs: upload "
RECEIPT_BYTES = _FIELDS.size + SIGNATURE_BYTES


@dataclass(frozen=True)
class Receipt:
    """A client's signed description of an upload.

    Args:
        client: The client's number.
        round: The round, counted from 0.
        rows: The number of its committed rows.
        weight: The factor of its update in the sum.
        keys: The digest of the public keys, which are new in each run.
        model: The digest of the parameters from which it has trained, the unit of weights and the learning rate.
        statement: The digest of the training that it proves.
        table: The digest of the encrypted rows in this upload; only the first upload holds any.
        proof: The digest of the encrypted update and intermediate values.
        seconds: The digest of the update's second polynomials, which the key holder needs to open a sum.
        identity: The client's public key.
    """

    client: int
    round: int
    rows: int
    weight: float
    keys: bytes
    model: bytes
    statement: bytes
    table: bytes
    proof: bytes
    seconds: bytes
    identity: bytes = bytes(32)
    signature: bytes = bytes(SIGNATURE_BYTES)

    @property
    def _content(self) -> bytes:
        """The packed bytes of all fields except the signature."""
        return _FIELDS.pack(*astuple(self)[:-1])

    @property
    def name(self) -> str:
        """The name of the upload, which does not depend on the signature."""
        return hashlib.sha256(self._content).hexdigest()[:32]

    def sign(self, signer: Signer) -> Tensor:
        """Return the signed receipt as bytes (RECEIPT_BYTES,)."""
        content = replace(self, identity=signer.public)._content
        return to_tensor(content + signer.sign(_PURPOSE + content))


def read_receipt(signed: Tensor) -> Receipt:
    """Return the receipt that `Receipt.sign` has encoded.

    Raises:
        DataError: If it has another length, or is not signed by the key that it names.
    """
    content = to_bytes(signed)
    if len(content) != RECEIPT_BYTES:
        raise DataError(f"its receipt has {len(content)} bytes, not {RECEIPT_BYTES}")
    receipt = replace(Receipt(*_FIELDS.unpack(content[: _FIELDS.size])), signature=content[_FIELDS.size :])
    if not is_signed(receipt.identity, _PURPOSE + content[: _FIELDS.size], receipt.signature):
        raise DataError("the signature of its receipt is not valid")
    return receipt


def compute_digest(*tensors: Tensor) -> bytes:
    """Return the SHA-256 of the shapes and entries of tensors."""
    digest = hashlib.sha256()
    for tensor in tensors:
        digest.update(f"{tensor.dtype}{list(tensor.shape)}".encode())
        digest.update(to_bytes(tensor))
    return digest.digest()


def to_bytes(tensor: Tensor) -> bytes:
    """Serialize a tensor's elements to raw bytes."""
    return bytes(tensor.detach().cpu().numpy().tobytes())


def to_tensor(content: bytes, dtype: torch.dtype = torch.uint8) -> Tensor:
    """Deserialize non-empty bytes from `to_bytes` into a tensor (n,)."""
    return torch.frombuffer(bytearray(content), dtype=dtype)
