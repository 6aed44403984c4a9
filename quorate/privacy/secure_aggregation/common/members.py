"""Client identities: each client has a public key, which the other clients remember.

A client that has lost its folder gets a new key. Its certificate signs the new key on a card, which the server relays.
So a server can't substitute its own key for a client's unless it can issue certificates. A client that colludes with a
malicious server can impersonate one other client in this way; `members` in [privacy] prevents that. A site that
gets its recipes from the server needs the rule `members` instead.
"""

from __future__ import annotations

import json
import struct

from quorate.core.errors import QuorateError
from quorate.privacy.secure_aggregation import Participant, Refused

CARD = 4096
"""Size in bytes of a card, which is JSON padded with spaces."""
_FILE, _EARLIER, _NAMES = "members", "earlier members", "names of members"
_PINNED = "numbers of pinned members"


class UnpinnedKey(Refused):
    """The server names a public key that the site's rule `members` does not allow for that client."""


def require_member(own: Participant, number: int, identity: bytes) -> None:
    """Verify a client's public key against the recipe's `members`, or else its first seen or certificate-signed key.

    If the site's rules pin keys, it must also be one of them.

    Raises:
        Refused: naming the client.
    """
    _require_pinned(own, number, identity)
    if own.members is not None:
        if number >= len(own.members) or own.members[number] != identity:
            raise Refused(
                f"client {number} has the public key {identity.hex()}, which `members` in [privacy] does not name"
            )
        return
    if number == own.number:  # its earlier one, if it has lost its folder
        return
    known = _read_json_entry(own, _FILE)
    if known.get(str(number)) == identity.hex() or _read_json_entry(own, _EARLIER).get(identity.hex()) == number:
        return
    if str(number) in known:
        raise Refused(
            f"client {number} had the public key {known[str(number)]}, and now has {identity.hex()}, which its"
            " certificate has not signed",
            "ask its operator",
        )
    if identity.hex() in known.values():
        raise Refused(f"client {number} has the public key of another client")
    own.vault.write(_FILE, json.dumps(known | {str(number): identity.hex()}).encode())


def _require_pinned(own: Participant, number: int, identity: bytes) -> None:
    """Refuse a key that the site's rules don't list, or that has had another number in this run."""
    if own.pinned is None:
        return
    is_own = identity == own.signer.public
    if is_own != (number == own.number):
        raise UnpinnedKey(f"`members`: the server confuses this site's public key with another, as client {number}")
    if is_own:
        return
    if identity not in own.pinned:
        raise UnpinnedKey(
            f"the site's rule `members` does not list the public key {identity.hex()} of client {number}",
            "ask that site, not the server, for the output of `quorate federation key BUNDLE`",
        )
    numbers = _read_json_entry(own, _PINNED)
    earlier = numbers.get(identity.hex())
    if earlier is None:
        own.vault.write(_PINNED, json.dumps(numbers | {identity.hex(): number}).encode())
    elif earlier != number:
        raise UnpinnedKey(f"`members`: clients {earlier} and {number} have the same public key, so they are one site")


def make_card(own: Participant) -> bytes:
    """Return this client's card: its public key, signed with its certificate, as padded JSON."""
    if own.certificate is None:
        raise Refused(f"client {own.number} has no certificate")
    signature = own.certificate.sign(_signing_payload(own.number, own.signer.public))
    card = {
        "number": own.number,
        "key": own.signer.public.hex(),
        "certificate": own.certificate.cert.decode(),
        "signature": signature.hex(),
    }
    return json.dumps(card).encode().ljust(CARD)


def accept_card(card: bytes, own: Participant) -> None:
    """Verify another client's card and store its new public key; uploads under its earlier keys stay valid.

    Raises:
        Refused: if the card is not signed by the client that it names.
    """
    if own.certificate is None or own.members is not None:
        return
    try:
        fields = json.loads(card)
        number, identity = int(fields["number"]), bytes.fromhex(fields["key"])
        known, names = _read_json_entry(own, _FILE), _read_json_entry(own, _NAMES)
        if known.get(str(number)) == identity.hex() and str(number) in names:
            return
        signed = fields["certificate"].encode(), _signing_payload(number, identity), bytes.fromhex(fields["signature"])
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError, struct.error) as error:
        raise Refused("the server has sent a damaged key card for a client") from error
    try:
        name = own.certificate.signer(*signed).casefold()
    except QuorateError as error:
        raise Refused(f"the new public key of client {number} is not valid: {error.problem}") from error
    if any((each == str(number)) != (of == name) for each, of in names.items()):
        raise Refused(
            f"the server presents `{name}` as client {number}, which contradicts the names and numbers that it gave"
            " before"
        )
    before = known.get(str(number))
    if before not in (None, identity.hex()):
        own.vault.write(_EARLIER, json.dumps(_read_json_entry(own, _EARLIER) | {before: number}).encode())
    own.vault.write(_NAMES, json.dumps(names | {str(number): name}).encode())
    own.vault.write(_FILE, json.dumps(known | {str(number): identity.hex()}).encode())


def _signing_payload(number: int, identity: bytes) -> bytes:
    """Return the bytes that a certificate signs to vouch for a client's public key."""
    return b"quorate secure aggregation: public key of client " + struct.pack("<I", number) + identity


def _read_json_entry(own: Participant, name: str) -> dict[str, object]:
    """Read a JSON object from the client's vault; empty if it is missing."""
    return dict(json.loads(own.vault.read(name) or b"{}"))
