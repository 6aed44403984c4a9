"""The joint key of n holders, any t of whom can decrypt, and fewer than t can't.

Replicated secret sharing (Ito, Saito and Nishizeki, "Secret sharing scheme realizing general access structure",
Globecom 1987): the secret key is a sum of keys, one for each group of n - t + 1 holders, and each member of a group has
its key. Any t holders have a member in each group. Of any t - 1, one group has no member, and its key is missing. So a
lost holder needs no replacement, and no key is ever revealed in order to do without it, as Shamir's shares would be.

The first member of a group makes its key, and encrypts it to the others. Holders do this in turn: each adds its keys to
the public key, and signs it, so that a server can't exchange it. Holders are trusted to follow the protocol; what fewer
than t of them know together reveals nothing.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping, Sequence
from hashlib import sha256
from itertools import combinations
from typing import NamedTuple

import torch
from torch import Tensor

from quorate.core.errors import DataError
from quorate.core.keys import KEY_BYTES, SEALED_BYTES, SIGNATURE_BYTES, Unsealer, is_signed, seal
from quorate.core.messages import Message, Ragged
from quorate.privacy.homomorphic.scheme import PUBLIC_KEY, SECRET_KEY, Scheme, as_bytes
from quorate.privacy.secure_aggregation import NotRecoverable, Participant, Phase, Refused, Steps
from quorate.privacy.secure_aggregation.common.members import require_member

CARD = 2 * KEY_BYTES + SIGNATURE_BYTES
"""Size in bytes of a holder's card: its identity, its public key for this set-up, and its signature of that key."""
LINK = KEY_BYTES + SIGNATURE_BYTES
"""Size in bytes of a link: the digest of the joint public key after a holder's contribution, and its signature."""
_NUMBER = 4  # bytes of a client's number
ROW = _NUMBER + CARD + LINK
"""Bytes of a holder's number, card and link."""
SEALED = 8 * SECRET_KEY[0] * SECRET_KEY[1] + SEALED_BYTES + SIGNATURE_BYTES
"""Bytes of a secret key that is encrypted to a holder, with its maker's signature."""
_NONE = bytes(KEY_BYTES)
_KEY = (*PUBLIC_KEY[:-1], 8 * PUBLIC_KEY[-1])  # as bytes


class Holders(NamedTuple):
    """The holders of a joint key.

    Args:
        threshold: number of holders needed to decrypt.
        numbers: the holders' client numbers.
        cards: each holder's identity and signed public key; see `CARD`.
    """

    threshold: int
    numbers: Sequence[int]
    cards: Sequence[bytes]

    @property
    def name(self) -> bytes:
        """The digest that identifies the joint key; it is unique because each set-up has new cards."""
        count = len(self.numbers)
        return sha256(struct.pack(f"<{count + 1}q", self.threshold, *self.numbers) + b"".join(self.cards)).digest()


def groups(holders: int, threshold: int) -> list[tuple[int, ...]]:
    """Return all groups of n - t + 1 holders, as tuples of positions; each group shares one secret key."""
    return list(combinations(range(holders), holders - threshold + 1))


def announcement_like(holders: int) -> Mapping[str, Message]:
    """Return the schema of the announcement to clients: a row for each holder, and the public key's residues."""
    return {
        "holders": (torch.empty(holders, ROW, dtype=torch.uint8),),
        "key": (torch.empty(_KEY, dtype=torch.uint8),),
    }


# A client's part.


def require_key(announcement: Mapping[str, Message], threshold: int, own: Participant) -> tuple[Holders, Tensor]:
    """Verify that all holders have signed the announced joint public key; return the holders and the key.

    Raises:
        Refused: if the server may have exchanged the key.
    """
    holders, links = require_holders(announcement["holders"][0], threshold, own)
    (key,) = announcement["key"]
    _require_links(holders, links, len(links), key)
    return holders, _residues(key)


def require_holders(table: Tensor, threshold: int, own: Participant) -> tuple[Holders, list[bytes]]:
    """Parse and verify the table of key holders; return the holders and their links (see `LINK`).

    Raises:
        Refused: if a holder is not a member, or has not signed its card.
    """
    rows = _rows_as_bytes(table)
    numbers = [int.from_bytes(row[:_NUMBER], "little") for row in rows]
    holders = Holders(threshold, numbers, [row[_NUMBER:-LINK] for row in rows])
    if len(set(holders.numbers)) < len(holders.numbers):
        raise Refused(f"one client holds several keys: {holders.numbers}")
    for number, card in zip(holders.numbers, holders.cards, strict=True):
        identity, public, signature = card[:KEY_BYTES], card[KEY_BYTES : 2 * KEY_BYTES], card[2 * KEY_BYTES :]
        require_member(own, number, identity)
        if not is_signed(identity, _signing_payload(b"card", public), signature):
            raise Refused(f"key holder {number} has not signed its public key")
    return holders, [row[-LINK:] for row in rows]


def _require_links(holders: Holders, links: Sequence[bytes], count: int, key: Tensor) -> None:
    """Raise `Refused` unless the first `count` holders have signed, in turn, the chain that ends in this public key."""
    previous = _NONE
    for position, link in enumerate(links[:count]):
        digest, signature = link[:KEY_BYTES], link[KEY_BYTES:]
        content = _signing_payload(b"link", holders.name, bytes([position]), previous, digest)
        if not is_signed(holders.cards[position][:KEY_BYTES], content, signature):
            raise Refused(f"key holder {holders.numbers[position]} has not signed the joint public key")
        previous = digest
    if count and previous != _digest(key):
        raise Refused("the joint public key is not the one that its holders have signed")


# A holder's part.


def make_card(own: Participant) -> Mapping[str, Message]:
    """Create and store a key pair for a new set-up, and return the holder's card.

    The card contains the holder's identity and signed public key.
    """
    unsealer = Unsealer(own.random(KEY_BYTES))
    own.vault.write("homomorphic unsealer", unsealer.private)
    return {
        "card": (
            _bytes_to_tensor(
                own.signer.public + unsealer.public + own.signer.sign(_signing_payload(b"card", unsealer.public))
            ),
        )
    }


def find_position(holders: Holders, own: Participant) -> tuple[int, Unsealer]:
    """Return this client's position among the holders of a new set-up, and the private key of its card.

    Raises:
        Refused: if the client's latest card is not among the holders' cards, or the server asks twice.
    """
    unsealer = Unsealer(own.vault.read("homomorphic unsealer") or own.random(KEY_BYTES))
    cards = [card[: 2 * KEY_BYTES] for card in holders.cards]
    if own.signer.public + unsealer.public not in cards or own.vault.read("homomorphic holders") == holders.name:
        raise Refused("this client has not agreed to hold a key in this set-up, or has already made its key")
    return cards.index(own.signer.public + unsealer.public), unsealer


def add_keys(request: Mapping[str, Message], threshold: int, scheme: Scheme, own: Participant) -> Mapping[str, Message]:
    """Store the group keys that other holders sent, generate this holder's own, and add them to the public key.

    Raises:
        Refused: if the server may have exchanged a key, or asks twice.
    """
    holders, links = require_holders(request["holders"][0], threshold, own)
    (position, unsealer), cards = find_position(holders, own), holders.cards
    (key,) = request["key"]
    _require_links(holders, links, min(position, threshold), key)  # the others sign the final one
    own.vault.write("homomorphic holders", holders.name)  # first: a second public key would weaken the first one
    own.vault.write("homomorphic identities", b"".join(card[:KEY_BYTES] for card in cards))
    received, sealed = iter(_rows_as_bytes(request["sealed"][0])), []
    previous = _digest(key) if position else _NONE
    public = _residues(key) if position else None
    for number, group in enumerate(groups(len(cards), threshold)):
        if group[0] == position:
            public, secret = scheme.keys(public)
            content = secret.numpy().tobytes()
            sealed += [_seal(content, holders, number, each, own) for each in group[1:]]
        elif position in group:
            content = _unseal(next(received, b""), holders, number, group[0], unsealer)
        else:
            continue
        own.vault.write(f"homomorphic key {number}", content)
    assert public is not None  # the first holder is the first member of a group
    digest = _digest(public.view(torch.uint8))
    link = digest + own.signer.sign(_signing_payload(b"link", holders.name, bytes([position]), previous, digest))
    rows = torch.stack([_bytes_to_tensor(each) for each in sealed]) if sealed else _no_rows()
    return {"key": (public.view(torch.uint8),), "link": (_bytes_to_tensor(link),), "sealed": Ragged((rows,))}


def held_key(number: int, own: Participant) -> Tensor:
    """Load the secret key of the group with this number from the client's vault.

    Raises:
        Refused: if this client does not have it.
    """
    content = own.vault.read(f"homomorphic key {number}")
    if content is None:
        raise Refused(f"this client does not hold key {number}")
    return torch.frombuffer(bytearray(content), dtype=torch.int64).view(SECRET_KEY)


def _seal(content: bytes, holders: Holders, number: int, receiver: int, own: Participant) -> bytes:
    """Encrypt a group's secret key to the holder at position `receiver`, and sign it."""
    label = _signing_payload(b"share", holders.name, bytes([number, receiver]))
    sealed = seal(content, holders.cards[receiver][KEY_BYTES : 2 * KEY_BYTES], label)
    return sealed + own.signer.sign(label + sha256(sealed).digest())


def _unseal(row: bytes, holders: Holders, number: int, maker: int, unsealer: Unsealer) -> bytes:
    """Verify and decrypt a group's secret key that the holder at position `maker` has sent."""
    receiver = [card[KEY_BYTES : 2 * KEY_BYTES] for card in holders.cards].index(unsealer.public)
    label = _signing_payload(b"share", holders.name, bytes([number, receiver]))
    sealed, signature = row[:-SIGNATURE_BYTES], row[-SIGNATURE_BYTES:]
    if not is_signed(holders.cards[maker][:KEY_BYTES], label + sha256(sealed).digest(), signature):
        raise Refused(f"key {number} is not signed by its maker, client {holders.numbers[maker]}")
    try:
        return unsealer.open(sealed, label)
    except DataError as error:
        raise Refused(f"key {number} can't be decrypted: {error.problem}") from error


# The server's part.


def identities(announcement: Mapping[str, Message]) -> dict[int, bytes]:
    """Return the identities of the holders, by number."""
    rows = _rows_as_bytes(announcement["holders"][0])
    return {int.from_bytes(row[:_NUMBER], "little"): row[_NUMBER:][:KEY_BYTES] for row in rows}


def set_up(
    clients: Sequence[int],
    holders: int,
    threshold: int,
    collect: Callable[[Sequence[int], int, Tensor], Steps[tuple[Mapping[str, Message], list[int]]]],
) -> Steps[Mapping[str, Message]]:
    """Have the first clients generate keys as holders, and return the announcement; clients that fail are replaced.

    Args:
        collect: The steps in which holders make keys once their cards are known, such as `collect_joint_key`.

    Raises:
        NotRecoverable: if too few clients are left.
    """
    candidates = list(clients)
    while len(candidates) >= holders:
        chosen, nothing = candidates[:holders], dict[str, Message]()
        cards = yield Phase("keys", dict.fromkeys(chosen, nothing), patient=True)
        lost = [each for each in chosen if each not in cards]
        if not lost:
            rows = [_bytes_to_tensor(each.to_bytes(_NUMBER, "little") + bytes(CARD + LINK)) for each in chosen]
            for row, client in zip(rows, chosen, strict=True):
                row[_NUMBER:-LINK] = cards[client]["card"][0]
            announcement, lost = yield from collect(chosen, threshold, torch.stack(rows))
            if not lost:
                return announcement
        candidates = [each for each in candidates if each not in lost]
    raise NotRecoverable(
        f"encryption needs {holders} key holders, and {len(candidates)} clients are left",
        "start more clients, or begin a new run with fewer `holders` in `secure_aggregation` of [privacy]",
    )


def collect_joint_key(
    chosen: Sequence[int], threshold: int, table: Tensor
) -> Steps[tuple[Mapping[str, Message], list[int]]]:
    """Relay the public key and sealed secret keys between the holders; return the announcement and failed holders."""
    count, key = len(chosen), torch.zeros(_KEY, dtype=torch.uint8)
    boxes: list[list[Tensor]] = [[] for _ in chosen]
    # Those after the first t only receive keys, and can do so at the same time.
    for turn in [*([each] for each in range(threshold)), [*range(threshold, count)]]:
        requests = {
            chosen[position]: {
                "holders": (table.clone(),),
                "key": (key,),
                "sealed": Ragged((torch.stack(boxes[position]) if boxes[position] else _no_rows(),)),
            }
            for position in turn
        }
        replies = (yield Phase("shares", requests)) if requests else {}
        if lost := [each for each in requests if each not in replies]:
            return {}, lost
        for position in turn:
            reply = replies[chosen[position]]
            table[position, -LINK:] = reply["link"][0]
            if position < threshold:
                (key,) = reply["key"]
            rows = iter(reply["sealed"][0])
            for group in groups(count, threshold):
                for receiver in group[1:] if group[0] == position else ():
                    boxes[receiver].append(next(rows))
    return {"holders": (table,), "key": (key,)}, []


def _no_rows() -> Tensor:
    """Return an empty table of sealed keys."""
    return torch.empty(0, SEALED, dtype=torch.uint8)


def _signing_payload(kind: bytes, *parts: bytes) -> bytes:
    """Return the bytes to sign: a prefix, the kind and the parts, whose lengths are fixed for each kind."""
    return b"quorate homomorphic " + kind + b" " + b"".join(parts)


def _residues(key: Tensor) -> Tensor:
    """Reinterpret a public key's bytes as int64 residues."""
    return key.clone().view(torch.int64)  # a copy is aligned


def _digest(tensor: Tensor) -> bytes:
    """Return the SHA-256 digest of a tensor's bytes."""
    return sha256(as_bytes(tensor)).digest()


def _rows_as_bytes(tensor: Tensor) -> list[bytes]:
    return [row.numpy().tobytes() for row in tensor]


def _bytes_to_tensor(content: bytes) -> Tensor:
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)
