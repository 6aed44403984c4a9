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
from quorate.privacy.secure_aggregation._members import require_member

CARD = 2 * KEY_BYTES + SIGNATURE_BYTES
"""Bytes of a holder's identity, its public key for this set-up, and the signature of that one."""
LINK = KEY_BYTES + SIGNATURE_BYTES
"""Bytes of the digest of the public key with a holder's keys in it, and the holder's signature."""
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
        threshold: how many of them can decrypt.
        numbers: the clients that they are.
        cards: see `CARD`.
    """

    threshold: int
    numbers: Sequence[int]
    cards: Sequence[bytes]

    @property
    def name(self) -> bytes:
        """The digest that identifies the key: each set-up has other cards."""
        count = len(self.numbers)
        return sha256(struct.pack(f"<{count + 1}q", self.threshold, *self.numbers) + b"".join(self.cards)).digest()


def groups(holders: int, threshold: int) -> list[tuple[int, ...]]:
    """Return the groups that have a key each, by the positions of their members."""
    return list(combinations(range(holders), holders - threshold + 1))


def announcement_like(holders: int) -> Mapping[str, Message]:
    """Describe what clients are sent: a row for each holder, and the residues of the public key."""
    return {
        "holders": (torch.empty(holders, ROW, dtype=torch.uint8),),
        "key": (torch.empty(_KEY, dtype=torch.uint8),),
    }


# A client's part.


def require_key(announcement: Mapping[str, Message], threshold: int, own: Participant) -> tuple[Holders, Tensor]:
    """Return the holders and the public key, in which there are keys of all groups.

    Raises:
        Refused: if the server may have exchanged the key.
    """
    holders, links = require_holders(announcement["holders"][0], threshold, own)
    (key,) = announcement["key"]
    _require_links(holders, links, len(links), key)
    return holders, _residues(key)


def require_holders(table: Tensor, threshold: int, own: Participant) -> tuple[Holders, list[bytes]]:
    """Return the holders of a table, and their links.

    Raises:
        Refused: if one is no member, or has not signed its card.
    """
    rows = _rows(table)
    numbers = [int.from_bytes(row[:_NUMBER], "little") for row in rows]
    holders = Holders(threshold, numbers, [row[_NUMBER:-LINK] for row in rows])
    if len(set(holders.numbers)) < len(holders.numbers):
        raise Refused(f"one client holds several keys: {holders.numbers}")
    for number, card in zip(holders.numbers, holders.cards, strict=True):
        identity, public, signature = card[:KEY_BYTES], card[KEY_BYTES : 2 * KEY_BYTES], card[2 * KEY_BYTES :]
        require_member(own, number, identity)
        if not is_signed(identity, _signed(b"card", public), signature):
            raise Refused(f"key holder {number} has not signed its public key")
    return holders, [row[-LINK:] for row in rows]


def _require_links(holders: Holders, links: Sequence[bytes], count: int, key: Tensor) -> None:
    """Refuse a public key to which the first holders have not added their keys in turn."""
    previous = _NONE
    for position, link in enumerate(links[:count]):
        digest, signature = link[:KEY_BYTES], link[KEY_BYTES:]
        content = _signed(b"link", holders.name, bytes([position]), previous, digest)
        if not is_signed(holders.cards[position][:KEY_BYTES], content, signature):
            raise Refused(f"key holder {holders.numbers[position]} has not signed the joint public key")
        previous = digest
    if count and previous != _digest(key):
        raise Refused("the joint public key is not the one that its holders have signed")


# A holder's part.


def make_card(own: Participant) -> Mapping[str, Message]:
    """Return the card of a new set-up."""
    unsealer = Unsealer(own.random(KEY_BYTES))
    own.vault.write("homomorphic unsealer", unsealer.private)
    return {
        "card": (_tensor(own.signer.public + unsealer.public + own.signer.sign(_signed(b"card", unsealer.public))),)
    }


def find_position(holders: Holders, own: Participant) -> tuple[int, Unsealer]:
    """Return this client's position among the holders of a new set-up, and the private key of its card.

    Raises:
        Refused: if its last card is not among them, or the server asks twice.
    """
    unsealer = Unsealer(own.vault.read("homomorphic unsealer") or own.random(KEY_BYTES))
    cards = [card[: 2 * KEY_BYTES] for card in holders.cards]
    if own.signer.public + unsealer.public not in cards or own.vault.read("homomorphic holders") == holders.name:
        raise Refused("this client has not just agreed to hold a key")
    return cards.index(own.signer.public + unsealer.public), unsealer


def add_keys(request: Mapping[str, Message], threshold: int, scheme: Scheme, own: Participant) -> Mapping[str, Message]:
    """Store the keys that others have made for this holder; make those of its own groups, and add them.

    Raises:
        Refused: if the server may have exchanged a key, or asks twice.
    """
    holders, links = require_holders(request["holders"][0], threshold, own)
    (position, unsealer), cards = find_position(holders, own), holders.cards
    (key,) = request["key"]
    _require_links(holders, links, min(position, threshold), key)  # the others sign the final one
    own.vault.write("homomorphic holders", holders.name)  # first: a second public key would weaken the first one
    own.vault.write("homomorphic identities", b"".join(card[:KEY_BYTES] for card in cards))
    received, sealed = iter(_rows(request["sealed"][0])), []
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
    link = digest + own.signer.sign(_signed(b"link", holders.name, bytes([position]), previous, digest))
    rows = torch.stack([_tensor(each) for each in sealed]) if sealed else _no_rows()
    return {"key": (public.view(torch.uint8),), "link": (_tensor(link),), "sealed": Ragged((rows,))}


def held_key(number: int, own: Participant) -> Tensor:
    """Return a secret key.

    Raises:
        Refused: if this client does not have it.
    """
    content = own.vault.read(f"homomorphic key {number}")
    if content is None:
        raise Refused(f"this client does not hold key {number}")
    return torch.frombuffer(bytearray(content), dtype=torch.int64).view(SECRET_KEY)


def _seal(content: bytes, holders: Holders, number: int, receiver: int, own: Participant) -> bytes:
    label = _signed(b"share", holders.name, bytes([number, receiver]))
    sealed = seal(content, holders.cards[receiver][KEY_BYTES : 2 * KEY_BYTES], label)
    return sealed + own.signer.sign(label + sha256(sealed).digest())


def _unseal(row: bytes, holders: Holders, number: int, maker: int, unsealer: Unsealer) -> bytes:
    receiver = [card[KEY_BYTES : 2 * KEY_BYTES] for card in holders.cards].index(unsealer.public)
    label = _signed(b"share", holders.name, bytes([number, receiver]))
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
    rows = _rows(announcement["holders"][0])
    return {int.from_bytes(row[:_NUMBER], "little"): row[_NUMBER:][:KEY_BYTES] for row in rows}


def set_up(
    clients: Sequence[int],
    holders: int,
    threshold: int,
    collect: Callable[[Sequence[int], int, Tensor], Steps[tuple[Mapping[str, Message], list[int]]]],
) -> Steps[Mapping[str, Message]]:
    """Let the first clients make keys, and return the announcement; clients that fail are replaced.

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
            rows = [_tensor(each.to_bytes(_NUMBER, "little") + bytes(CARD + LINK)) for each in chosen]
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
    """Pass the public key from one holder to the next, and secret keys to their holders; return who has failed, too."""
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
    return torch.empty(0, SEALED, dtype=torch.uint8)


def _signed(kind: bytes, *parts: bytes) -> bytes:
    """Return what is signed; all parts of one kind have the same lengths."""
    return b"quorate homomorphic " + kind + b" " + b"".join(parts)


def _residues(key: Tensor) -> Tensor:
    return key.clone().view(torch.int64)  # a copy is aligned


def _digest(tensor: Tensor) -> bytes:
    return sha256(as_bytes(tensor)).digest()


def _rows(tensor: Tensor) -> list[bytes]:
    return [row.numpy().tobytes() for row in tensor]


def _tensor(content: bytes) -> Tensor:
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)
