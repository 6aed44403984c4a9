"""Encrypted sums with SEAL, which has no threshold keys: each of n holders has an ordinary key of BFV.

A client splits its packed words into Shamir shares, and encrypts one for each holder. The server adds the ciphertexts,
and t holders decrypt their shares of the sum.

A holder can't see what a ciphertext is the sum of, and BFV does not withstand chosen ciphertexts: by altering either
polynomial, a server that lies can learn the holder's key from the replies. So a client also adds a random mask to each
share, and seals its seed to the holder. The holder subtracts the masks of the uploads that the server names, for one
sum per upload. Whatever else it is made to decrypt stays masked, and so do single shares if the key is known. The last
slots of a ciphertext hold only the mask, by which a holder notices a sum of other uploads, or one that is damaged.

Shares of sums with different weights could be combined to one update. So a holder decrypts only a sum that t holders
have signed, and signs each upload for one sum only. Two sums with a common upload need 2 t - n dishonest holders.
"""

from __future__ import annotations

import struct
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import ceil
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.errors import DataError
from quorate.core.keys import KEY_BYTES, SEALED_BYTES, SIGNATURE_BYTES, Unsealer, is_signed, seal
from quorate.core.messages import Message, Ragged
from quorate.privacy.homomorphic import bfv, packing
from quorate.privacy.homomorphic.scheme import as_bytes
from quorate.privacy.secure_aggregation import (
    InvalidUploads,
    NotRecoverable,
    Participant,
    Phase,
    Refused,
    Steps,
    Upload,
    Words,
)
from quorate.privacy.secure_aggregation.common import vector_shares
from quorate.privacy.secure_aggregation.common.encrypted_sums import (
    DIGEST,
    FAULTS,
    MOST_TERMS,
    PROOF,
    accept_sum,
    digests,
    find_fault,
    largest_weight,
    sign_parts,
)
from quorate.privacy.secure_aggregation.common.joint_key import (
    CARD,
    LINK,
    ROW,
    Holders,
    find_position,
    make_card,
    require_holders,
    set_up,
)

_CHECK_SLOTS = 2
_SLOTS = bfv.RING - _CHECK_SLOTS  # of a ciphertext, for shares
_SEALED_SEED = vector_shares.SEED_BYTES + SEALED_BYTES
_KEY = (*bfv.PUBLIC_KEY[:-1], 8 * bfv.RING)  # as bytes, which announcements consist of
_VAULT_ENTRY = "homomorphic share key"
_FAULTS = (*FAULTS, "the seed of its mask can't be decrypted")


@dataclass(frozen=True)
class SealProtocol:
    """The messages and steps of `Homomorphic` with SEAL; see `SecureAggregation` for the methods.

    Args:
        holders: The number of key holders, n.
        threshold: The number of holders that decrypt a sum, t.
    """

    holders: int
    threshold: int

    def require_installed(self) -> None:
        bfv.load_context()

    def announcement_like(self) -> Mapping[str, Message]:
        """Return the schema of the announcement: the key holders and one public key for each."""
        return {"holders": (_empty(self.holders, ROW),), "key": (_empty(self.holders, *_KEY),)}

    def protected_like(self, words: Words, clients: int) -> Message:
        """Return the schema of an upload: the key holders' numbers, a proof, encrypted seeds, and ciphertexts."""
        ciphertexts = _empty(self.holders, _count_ciphertexts(words, clients), *bfv.CIPHERTEXT, dtype=torch.int64)
        return _empty(self.holders, dtype=torch.int32), _empty(PROOF), _empty(self.holders, _SEALED_SEED), ciphertexts

    def request_like(self, kind: str, words: Words, clients: int) -> Mapping[str, Message]:
        """Return the schema (dtypes and shapes) of a request of the given kind to a key holder."""
        if kind == "keys":
            return {}
        if kind == "shares":
            return {"holders": (_empty(self.holders, ROW),)}
        most = min(clients, MOST_TERMS)
        uploads = _empty(most, 2, dtype=torch.int64), _empty(most, PROOF), _empty(most, self.holders, _SEALED_SEED)
        named = {"digests": (_empty(self.holders, DIGEST),), "uploads": Ragged(uploads)}
        if kind == "survivors":
            return {**named, "sign": (_empty(1),)}
        total = _empty(_count_ciphertexts(words, clients), *bfv.CIPHERTEXT, dtype=torch.int64)
        return {**named, "sum": (total,), "signatures": (_empty(self.holders, SIGNATURE_BYTES),)}

    def reply_like(self, kind: str, words: Words, clients: int) -> Mapping[str, Message]:
        """Return the schema (dtypes and shapes) of a key holder's reply to a request of the given kind."""
        if kind == "keys":
            return {"card": (_empty(CARD),)}
        if kind == "shares":
            return {"key": (_empty(*_KEY),), "link": (_empty(LINK),)}
        if kind == "survivors":
            return {"invalid": Ragged((_empty(min(clients, MOST_TERMS)),)), "signature": (_empty(SIGNATURE_BYTES),)}
        return {"share": (_empty(_count_ciphertexts(words, clients), _SLOTS, dtype=torch.int64),)}

    # The clients' half.

    def protect(self, words: Words, announcement: Mapping[str, Message], own: Participant) -> Message:
        """Secret-share a client's integer update, then mask and encrypt one share for each key holder."""
        holders, keys = _require_keys(announcement, self.threshold, own)
        count = _count_ciphertexts(words, own.clients)
        packed = packing.pack(words, largest_weight(own.clients), bfv.PLAIN_BITS)
        secrets = torch.cat([packed, packed.new_zeros(count * _SLOTS - len(packed))]).view(count, _SLOTS)
        ciphertexts, rows = _empty(self.holders, count, *bfv.CIPHERTEXT, dtype=torch.int64), []
        for position, share in enumerate(vector_shares.split(secrets, self.holders, self.threshold, own.random)):
            seed = own.random(vector_shares.SEED_BYTES)
            masked = vector_shares.expand_seed(seed, (count, bfv.RING))
            masked[:, :_SLOTS] += share
            label = _label_seed(holders.name, own.number, own.signer.public)
            try:
                rows.append(_to_tensor(seal(seed, holders.cards[position][KEY_BYTES : 2 * KEY_BYTES], label)))
                ciphertexts[position] = bfv.encrypt(masked.remainder_(bfv.PLAIN_MODULUS), keys[position])
            except (ValueError, DataError) as error:
                raise Refused(f"the public key of key holder {holders.numbers[position]} is not valid") from error
        seeds = torch.stack(rows)
        return (
            torch.tensor(holders.numbers, dtype=torch.int32),
            sign_parts(seeds, holders.name, own),
            seeds,
            ciphertexts,
        )

    def reply(self, kind: str, request: Mapping[str, Message], own: Participant) -> Mapping[str, Message]:
        """Answer a request as a key holder: send a card, make a key, check uploads, or decrypt a share."""
        if kind == "keys":
            return make_card(own)
        if kind == "shares":
            return _make_key(request, self.threshold, own)
        if kind == "survivors":
            return _check_uploads(request, own)
        return _decrypt_share(request, self.threshold, own)

    # The server's half.

    def set_up(self, candidates: Sequence[int]) -> Steps[Mapping[str, Message]]:
        """Choose key holders among the candidates, collect their public keys, and return the announcement."""
        return set_up(candidates, self.holders, self.threshold, _collect_keys)

    def recover(self, uploads: Sequence[Upload], words: Words, clients: int) -> Steps[Words]:
        """Add the encrypted uploads, and reconstruct the sum from the shares that `threshold` holders decrypt."""
        holders, sums, described = _add_uploads(uploads, self.holders, _count_ciphertexts(words, clients))
        named: Mapping[str, Message] = {"digests": (digests(sums),), "uploads": described}
        signers, signatures = yield from _collect_signatures(named, uploads, holders, self.threshold)
        candidates, shares = [*signers, *(each for each in holders if each not in signers)], dict[int, Tensor]()
        while missing := self.threshold - len(shares):
            _require_holders_left(len(shares) + len(candidates), self.threshold)
            positions, candidates = {each: holders.index(each) for each in candidates[:missing]}, candidates[missing:]
            requests = {
                holder: {**named, "sum": (sums[position],), "signatures": (signatures,)}
                for holder, position in positions.items()
            }
            for holder, reply in (yield Phase("sum", requests)).items():
                (share,) = reply["share"]
                if share.min() >= 0 and share.max() < bfv.PLAIN_MODULUS:  # else another holder is asked
                    shares[positions[holder]] = share
        return packing.unpack(vector_shares.combine(shares).view(-1), words, largest_weight(clients), bfv.PLAIN_BITS)


def _require_keys(announcement: Mapping[str, Message], threshold: int, own: Participant) -> tuple[Holders, Tensor]:
    """Verify the holders' signatures on their announced public keys; return the holders and the keys.

    Raises:
        Refused: if the server may have exchanged a key.
    """
    holders, links = require_holders(announcement["holders"][0], threshold, own)
    (keys,) = announcement["key"]
    for number, card, link, digest in zip(holders.numbers, holders.cards, links, digests(keys), strict=True):
        if not is_signed(card[:KEY_BYTES], _label_key(holders.name, _to_bytes(digest)), link[DIGEST:]):
            raise Refused(f"the public key of key holder {number} is not the one that it has signed")
    return holders, keys.clone().view(torch.int64)  # a copy is aligned


# A key holder's part.


class _HeldKey(NamedTuple):
    """The keys and metadata that a key holder stores for one set-up.

    Args:
        name: The digest that identifies the set-up.
        position: The holder's position among all holders.
        unsealer: The private key to which seeds are sealed.
        secret: The secret key of BFV.
        identities: The public keys with which the holders sign.
    """

    name: bytes
    position: int
    unsealer: Unsealer
    secret: Tensor
    identities: Sequence[bytes]


_HELD_KEY = struct.Struct(f"<{DIGEST}sB{KEY_BYTES}s{8 * bfv.SECRET_KEY[0] * bfv.RING}s")  # identities follow


def _make_key(request: Mapping[str, Message], threshold: int, own: Participant) -> Mapping[str, Message]:
    """Generate and store a holder's BFV secret key, and return the public key with a signature."""
    holders, _ = require_holders(request["holders"][0], threshold, own)
    position, unsealer = find_position(holders, own)
    public, secret = bfv.generate_keys()
    content = _HELD_KEY.pack(holders.name, position, unsealer.private, _to_bytes(secret))
    own.vault.write(_VAULT_ENTRY, content + b"".join(card[:KEY_BYTES] for card in holders.cards))
    own.vault.write("homomorphic holders", holders.name)
    digest = _to_bytes(digests(public[None]))
    link = digest + own.signer.sign(_label_key(holders.name, digest))
    return {"key": (public.view(torch.uint8),), "link": (_to_tensor(link),)}


def _load_key(own: Participant) -> _HeldKey:
    """Load this holder's key from its vault; raise `Refused` if it has none for this run."""
    content = own.vault.read(_VAULT_ENTRY)
    if content is None or content[:DIGEST] != own.vault.read("homomorphic holders"):
        raise Refused(f"client {own.number} holds no key of this run")
    name, position, private, secret = _HELD_KEY.unpack_from(content)
    identities = [content[start : start + KEY_BYTES] for start in range(_HELD_KEY.size, len(content), KEY_BYTES)]
    residues = _to_tensor(secret).view(torch.int64).view(bfv.SECRET_KEY)
    return _HeldKey(name, position, Unsealer(private), residues, identities)


def _open_seeds(request: Mapping[str, Message], key: _HeldKey) -> list[bytes | None]:
    """Return the seed of each upload's mask for this holder; None if it can't be decrypted."""
    uploads, proofs, sealed = request["uploads"]
    seeds = list[bytes | None]()
    for client, proof, rows in zip(uploads[:, 0].tolist(), proofs, sealed, strict=True):
        label = _label_seed(key.name, client, _to_bytes(proof[:KEY_BYTES]))
        try:
            seeds.append(key.unsealer.open(_to_bytes(rows[key.position]), label))
        except DataError:
            seeds.append(None)
    return seeds


def _require_uploads(request: Mapping[str, Message], own: Participant) -> None:
    """Raise `Refused` if the request's list of uploads has inconsistent lengths or invalid client numbers."""
    uploads, proofs, sealed = request["uploads"]
    if not len(uploads) == len(proofs) == len(sealed) or ((uploads[:, 0] < 0) | (uploads[:, 0] >= own.clients)).any():
        raise Refused(
            f"the server's list of uploads is malformed, or names a client outside the {own.clients} of this run"
        )


def _check_uploads(request: Mapping[str, Message], own: Participant) -> Mapping[str, Message]:
    """As a key holder, return each upload's index in `_FAULTS`; or, if the server asks for it, sign the sum.

    Raises:
        Refused: if the sum would reveal too much.
    """
    key, faults, signature = _load_key(own), list[int](), bytes(SIGNATURE_BYTES)
    _require_uploads(request, own)
    if request["sign"][0].any():
        signature = own.signer.sign(_label_sum(accept_sum(request, own)))
    else:
        uploads, proofs, sealed = request["uploads"]
        for client, proof, rows, seed in zip(
            uploads[:, 0].tolist(), proofs, sealed, _open_seeds(request, key), strict=True
        ):
            faults.append(find_fault(client, proof, rows, key.name, own) or (len(FAULTS) if seed is None else 0))
    return {"invalid": Ragged((torch.tensor(faults, dtype=torch.uint8),)), "signature": (_to_tensor(signature),)}


def _decrypt_share(request: Mapping[str, Message], threshold: int, own: Participant) -> Mapping[str, Message]:
    """Decrypt and unmask this holder's share of a sum that enough holders have signed.

    Raises:
        Refused: if too few holders have signed the sum, it would reveal too much, or the ciphertexts don't match it.
    """
    key, (ciphertexts,) = _load_key(own), request["sum"]
    _require_uploads(request, own)
    if not torch.equal(digests(ciphertexts[None])[0], request["digests"][0][key.position]):
        raise Refused("the sum that the server has sent does not match its digests")
    content = _label_sum(accept_sum(request, own))
    signatures = zip(key.identities, request["signatures"][0], strict=True)
    if sum(is_signed(identity, content, _to_bytes(row)) for identity, row in signatures) < threshold:
        raise Refused("too few key holders have signed this sum")
    try:
        share = bfv.decrypt(ciphertexts, key.secret)
    except DataError as error:
        raise Refused(f"the server's sum can't be decrypted: {error.problem}") from error
    for (client, weight), seed in zip(request["uploads"][0].tolist(), _open_seeds(request, key), strict=True):
        if seed is None:
            raise Refused(f"the update of client {client} is not valid: {_FAULTS[-1]}")
        share.sub_(vector_shares.expand_seed(seed, share.shape), alpha=weight)  # 45 + 12 bits in all
    if share.remainder_(bfv.PLAIN_MODULUS)[:, _SLOTS:].any():
        raise Refused("the server has not sent the sum of the clients' updates, or a client's ciphertext is damaged")
    return {"share": (share[:, :_SLOTS].contiguous(),)}


# The server's part.


def _collect_keys(
    chosen: Sequence[int], threshold: int, table: Tensor
) -> Steps[tuple[Mapping[str, Message], list[int]]]:
    """Let all holders make their keys; return the announcement, and the holders that have failed."""
    request = {"holders": (table.clone(),)}
    replies = yield Phase("shares", dict.fromkeys(chosen, request))
    if lost := [each for each in chosen if each not in replies]:
        return {}, lost
    table[:, -LINK:] = torch.stack([replies[each]["link"][0] for each in chosen])
    return {"holders": (table,), "key": (torch.stack([replies[each]["key"][0] for each in chosen]),)}, []


def _add_uploads(uploads: Sequence[Upload], holders: int, count: int) -> tuple[Sequence[int], Tensor, Message]:
    """Read uploads one by one; return the holders' numbers, the sum for each holder, and the list of the uploads.

    Raises:
        InvalidUploads: if some of them can't be added.
    """
    total, faults = bfv.EncryptedSum(holders * count), dict[int, str]()
    named, proofs, seeds = list[tuple[int, ...]](), list[Tensor](), list[Tensor]()
    for upload in uploads:
        numbers, proof, sealed, ciphertexts = upload.message()
        try:
            total.add(ciphertexts.flatten(0, 1), upload.weight)
        except DataError as error:
            faults[upload.client] = error.problem
        named.append(tuple(numbers.tolist()))
        proofs.append(proof.clone())  # a view would keep the whole upload in memory
        seeds.append(sealed.clone())
    ((usual, _),) = Counter(named).most_common(1)
    faults |= {upload.client: _FAULTS[1] for upload, each in zip(uploads, named, strict=True) if each != usual}
    if faults:
        raise InvalidUploads(faults)
    weights = torch.tensor([(upload.client, upload.weight) for upload in uploads])
    described = Ragged((weights, torch.stack(proofs), torch.stack(seeds)))
    return usual, total.result().view(holders, count, *bfv.CIPHERTEXT), described


def _collect_signatures(
    named: Mapping[str, Message], uploads: Sequence[Upload], holders: Sequence[int], threshold: int
) -> Steps[tuple[list[int], Tensor]]:
    """Return the holders that have signed a sum, and a row for each holder's signature.

    They are asked for invalid uploads first, because a holder that has signed a sum refuses one without them.

    Raises:
        InvalidUploads: if holders do not accept some uploads.
        NotRecoverable: if too few holders take part.
    """
    request = {**named, "sign": (torch.zeros(1, dtype=torch.uint8),)}
    replies = yield Phase("survivors", dict.fromkeys(holders, request), threshold)
    rows = [reply["invalid"][0].tolist() for reply in replies.values()]
    faults = {upload.client: fault for row in rows for upload, fault in zip(uploads, row, strict=False) if fault}
    if faults:
        raise InvalidUploads({client: _FAULTS[min(fault, len(FAULTS))] for client, fault in faults.items()})
    _require_holders_left(len(replies), threshold)
    request = {**named, "sign": (torch.ones(1, dtype=torch.uint8),)}
    replies = yield Phase("survivors", dict.fromkeys(holders, request), threshold)
    _require_holders_left(len(replies), threshold)
    signatures = torch.zeros(len(holders), SIGNATURE_BYTES, dtype=torch.uint8)
    for holder, reply in replies.items():
        signatures[holders.index(holder)] = reply["signature"][0]
    return list(replies), signatures


def _require_holders_left(count: int, threshold: int) -> None:
    """Raise `NotRecoverable` if fewer than `threshold` key holders remain."""
    if count < threshold:
        raise NotRecoverable(f"{count} key holders take part, and {threshold} are needed")


def _count_ciphertexts(words: Words, clients: int) -> int:
    """Return the number of ciphertexts that a client makes for each holder."""
    return ceil(packing.length(words, largest_weight(clients), bfv.PLAIN_BITS) / _SLOTS)


def _label_key(name: bytes, digest: bytes) -> bytes:
    """Return the bytes that a holder signs to authenticate its public key."""
    return b"quorate encrypted shares: key " + name + digest


def _label_seed(name: bytes, client: int, identity: bytes) -> bytes:
    """Return the label that binds a sealed seed to its client, so that no other client can pass it off as its own."""
    return b"quorate encrypted shares: seed " + name + client.to_bytes(8, "little") + identity


def _label_sum(name: bytes) -> bytes:
    """Return the bytes that a holder signs to approve a sum."""
    return b"quorate encrypted shares: sum " + name


def _empty(*shape: int, dtype: torch.dtype = torch.uint8) -> Tensor:
    """Return an uninitialised tensor, of dtype uint8 by default."""
    return torch.empty(*shape, dtype=dtype)  # takes no memory before it is written


def _to_bytes(tensor: Tensor) -> bytes:
    return bytes(as_bytes(tensor))


def _to_tensor(content: bytes) -> Tensor:
    """Copy bytes into a flat uint8 tensor."""
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)
