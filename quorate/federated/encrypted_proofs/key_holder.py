"""The key holder's replies: public keys, one bit for each signed upload, and openings of sums.

The key holder can't see what a query was computed from, so a server that lies can ask about anything. What limits it is
the number of answers. Each one is written to the vault before it leaves.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from enum import IntEnum
from typing import Any

import torch
from torch import Tensor

from quorate.core.errors import DataError
from quorate.core.keys import KEY_BYTES, is_signed
from quorate.core.messages import Message, Ragged
from quorate.federated.encrypted_proofs.receipts import Receipt, compute_digest, read_receipt, to_bytes, to_tensor
from quorate.privacy.encrypted_proofs import key_holder as cryptography
from quorate.privacy.encrypted_proofs.ckks import PUBLIC_KEYS
from quorate.privacy.secure_aggregation import Participant, Refused
from quorate.privacy.secure_aggregation.common.members import require_member

KEYS = "keys"
"""The name of the public keys in messages; they are followed by the holder's identity and signature."""
_PURPOSE = b"quorate encrypted proofs: public keys "
_SECRET, _PUBLIC, _DIGEST = "secret keys of proofs", "public keys of proofs", "digest of the keys of proofs"
_COUNTS, _OPENING = "verdicts by client", "last opening"


class Verdict(IntEnum):
    """The key holder's answer to a query. With `NOT_SIGNED` and `TOO_MANY`, it has decrypted nothing."""

    FORGED = 0
    PASSED = 1
    NOT_SIGNED = 2
    TOO_MANY = 3


def publish_keys(own: Participant) -> Mapping[str, Message]:
    """Return the signed public keys of this run; the first call generates them."""
    content = own.vault.read(_PUBLIC)
    if content is None:
        keys, secret = cryptography.generate_keys()
        own.vault.write(_SECRET, secret)
        own.vault.write(_DIGEST, compute_digest(keys))
        own.vault.write(_PUBLIC, content := to_bytes(keys))
    keys = to_tensor(content, torch.int64).view(PUBLIC_KEYS)
    return {KEYS: (keys, to_tensor(own.signer.public + own.signer.sign(_PURPOSE + compute_digest(keys))))}


def accept_keys(signed: Message, holder: int, own: Participant) -> bytes:
    """Verify the key holder's signed public keys before a client encrypts with them, and return their digest.

    Raises:
        Refused: If the key holder has not signed them, or the client has used others in this run.
    """
    digest, card = compute_digest(signed[0]), to_bytes(signed[1])
    if own.number == holder:
        _read_secret(own)
    elif is_signed(card[:KEY_BYTES], _PURPOSE + digest, card[KEY_BYTES:]):
        require_member(own, holder, card[:KEY_BYTES])
    else:
        raise Refused(f"the key holder, client {holder}, has not signed the public keys that the server sends")
    known = own.vault.read(_DIGEST)
    if known is None:
        own.vault.write(_DIGEST, digest)
    elif known != digest:
        raise Refused("the server sends other public keys than before in this run", "begin a new run")
    return digest


def answer_queries(queries: Message, limit: int, own: Participant) -> tuple[Mapping[str, Message], int]:
    """Decide whether uploads are forged.

    Only the first query about an upload is decrypted. Any later one gets the recorded answer, so that a server that
    has crashed can continue, and one that lies learns nothing new.

    Args:
        queries: The receipts of n uploads, followed by the tensors of their queries, each with n rows.
        limit: The number of uploads of one client that get an answer.

    Returns:
        The reply, and the number of queries that have been decrypted in this run.

    Raises:
        Refused: If the keys are lost, or a query is malformed.
    """
    secret, counts, verdicts = _read_secret(own), _read_vault_json(own, _COUNTS), list[int]()
    if len({len(each) for each in queries}) != 1:
        raise Refused("the server sends different numbers of receipts and queries")
    for signed, *query in zip(*queries, strict=True):
        try:
            receipt = _verify_receipt(signed, own)
        except Refused:
            verdicts.append(Verdict.NOT_SIGNED)
            continue
        client, known = str(receipt.client), _read_vault_json(own, f"verdicts of round {receipt.round}")
        if receipt.name not in known and counts.get(client, 0) < limit:
            try:
                known[receipt.name] = cryptography.answer_query(tuple(query), secret)
            except DataError as error:
                raise Refused(f"the server sends a malformed query: {error.problem}") from None
            counts[client] = counts.get(client, 0) + 1
            _write_vault_json(own, _COUNTS, counts)
            _write_vault_json(own, f"verdicts of round {receipt.round}", known)
        verdicts.append(known.get(receipt.name, Verdict.TOO_MANY))
    return {"verdicts": Ragged((torch.tensor([int(each) for each in verdicts]),))}, sum(counts.values())


def open_sum(uploads: Message, own: Participant) -> Mapping[str, Message]:
    """Return the opening that decrypts the sum of the given uploads; a repeated request gets the same opening.

    Args:
        uploads: The receipts of n uploads, and the second polynomials of their updates.

    Raises:
        Refused: Unless these are signed uploads of enough clients, trained from one model in one round, of which none
            is forged or part of another sum.
    """
    secret, (signed, seconds) = _read_secret(own), uploads
    receipts = [_verify_receipt(each, own) for each in signed]
    if len({each.client for each in receipts}) < max(own.minimum, len(receipts)):
        raise Refused(f"a sum needs one upload of each of at least {own.minimum} clients (`min_clients`)")
    if len({(each.round, each.model) for each in receipts}) > 1:
        raise Refused("the uploads of a sum must be trained in one round, from one model, with one scale")
    if [each.seconds for each in receipts] != [compute_digest(each) for each in seconds]:
        raise Refused("the ciphertexts of the sum are not those that the clients have signed")
    round, names = receipts[0].round, sorted(each.name for each in receipts)
    verdicts, summed = (
        _read_vault_json(own, f"verdicts of round {round}"),
        _read_vault_json(own, f"sums of round {round}"),
    )
    if not all(verdicts.get(name, True) for name in names):
        raise Refused("the sum holds an upload that has failed its check")
    label, last = hashlib.sha256(" ".join(names).encode()).digest(), own.vault.read(_OPENING) or b""
    if not last.startswith(label):  # a second opening would have other noise, which the server could average out
        if not summed.keys().isdisjoint(names):
            raise Refused("an upload of this sum is part of another sum")
        try:
            last = label + to_bytes(cryptography.open_sum(list(seconds), secret))
        except DataError as error:
            raise Refused(f"the server sends a malformed sum: {error.problem}") from None
        own.vault.write(_OPENING, last)
    _write_vault_json(own, f"sums of round {round}", summed | dict.fromkeys(names, True))
    return {"opening": (to_tensor(last[len(label) :], torch.int64).view(seconds.shape[1:]),)}


def _verify_receipt(signed: Tensor, own: Participant) -> Receipt:
    """Return a receipt that a member has signed in this run; raise `Refused` for any other."""
    try:
        receipt = read_receipt(signed)
    except DataError as error:
        raise Refused(f"the server presents an upload, but {error.problem}") from None
    is_own = receipt.identity == own.signer.public
    if receipt.client >= own.clients or is_own != (receipt.client == own.number):
        raise Refused(f"the server presents an upload that client {receipt.client} has not signed")
    if receipt.keys != own.vault.read(_DIGEST):
        raise Refused(f"the server presents an upload of client {receipt.client} from another run")
    require_member(own, receipt.client, receipt.identity)
    return receipt


def _read_secret(own: Participant) -> bytes:
    """Read the key holder's secret keys from its vault; raise `Refused` if they are missing."""
    secret = own.vault.read(_SECRET)
    if secret is None:
        raise Refused(
            f"the key holder, client {own.number}, does not have the secret keys of this run",
            "restore its folder, or begin a new run",
        )
    return secret


def _read_vault_json(own: Participant, name: str) -> dict[str, Any]:
    return dict(json.loads(own.vault.read(name) or b"{}"))


def _write_vault_json(own: Participant, name: str, content: Mapping[str, Any]) -> None:
    own.vault.write(name, json.dumps(content).encode())
