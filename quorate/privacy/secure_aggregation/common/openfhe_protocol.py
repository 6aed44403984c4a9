"""Encrypted sums with OpenFHE: the holders have parts of one joint key, and a client encrypts its words once.

A holder can't see in a ciphertext what was added to it. So the holders add up the clients' ciphertexts again, each of
them a part, and decrypt what 2 t - n of them have signed. See `joint_key` and `encrypted_sums`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from math import comb

import torch

from quorate.core.keys import SIGNATURE_BYTES
from quorate.core.messages import Message, Ragged
from quorate.privacy.homomorphic import packing
from quorate.privacy.homomorphic.scheme import CIPHERTEXT, PART, ciphertexts, load_scheme
from quorate.privacy.secure_aggregation import Participant, Steps, Upload, Words
from quorate.privacy.secure_aggregation.common.encrypted_sums import (
    DIGEST,
    MOST_TERMS,
    PROOF,
    add_up,
    check_sum,
    decrypt,
    digests,
    largest_weight,
    open_sum,
    sign_parts,
)
from quorate.privacy.secure_aggregation.common.joint_key import (
    CARD,
    LINK,
    SEALED,
    add_keys,
    announcement_like,
    collect_joint_key,
    make_card,
    require_key,
    set_up,
)


@dataclass(frozen=True)
class OpenFheProtocol:
    """The messages and steps of `Homomorphic` with OpenFHE; see `SecureAggregation` for the methods.

    Args:
        holders: The number of key holders, n.
        threshold: The number of holders that decrypt a sum, t.
        python: The name or path of a Python that has the package openfhe; None to look for one.
    """

    holders: int
    threshold: int
    python: str | None

    @property
    def keys(self) -> int:
        """The number of secret keys: one for each group of n - t + 1 holders."""
        return comb(self.holders, self.threshold - 1)

    def require_installed(self) -> None:
        load_scheme(self.python)

    def announcement_like(self) -> Mapping[str, Message]:
        """Return the schema of the announcement: the key holders and their joint public key."""
        return announcement_like(self.holders)

    def protected_like(self, words: Words, clients: int) -> Message:
        """Return the schema of an upload: the key holders' numbers, a proof, and ciphertexts."""
        rows = _empty(_count_ciphertexts(words, clients), *CIPHERTEXT, dtype=torch.int64)
        return _empty(self.holders, dtype=torch.int32), _empty(PROOF), rows

    def request_like(self, kind: str, words: Words, clients: int) -> Mapping[str, Message]:
        """Return the schema (dtypes and shapes) of a request of the given kind to a key holder."""
        count = _count_ciphertexts(words, clients)
        if kind == "keys":
            return {}
        if kind == "shares":
            return {**self.announcement_like(), "sealed": Ragged((_meta(self.keys, SEALED),))}
        most = min(clients, MOST_TERMS)
        uploads = (_meta(most, 2, dtype=torch.int64), _meta(most, PROOF), _meta(most, count, DIGEST))
        named = {"digests": (_empty(count, DIGEST),), "uploads": Ragged(uploads)}
        if kind == "survivors":
            terms = Ragged((_meta(MOST_TERMS, *PART, dtype=torch.int64),))
            return {**named, "places": (_empty(count),), "terms": terms}
        checks = Ragged((_meta(count * self.holders, 1 + SIGNATURE_BYTES + count),))
        seconds = (_empty(count, *PART, dtype=torch.int64),)
        return {**named, "sum": seconds, "keys": (_empty(self.keys),), "checks": checks}

    def reply_like(self, kind: str, words: Words, clients: int) -> Mapping[str, Message]:
        """Return the schema (dtypes and shapes) of a key holder's reply to a request of the given kind."""
        if kind == "keys":
            return {"card": (_empty(CARD),)}
        if kind == "shares":
            sealed = Ragged((_meta(self.keys * self.holders, SEALED),))
            return {"key": self.announcement_like()["key"], "link": (_empty(LINK),), "sealed": sealed}
        if kind == "survivors":
            invalid = Ragged((_meta(min(clients, MOST_TERMS)),))
            return {"invalid": invalid, "signature": (_empty(SIGNATURE_BYTES),)}
        return {"part": (_empty(_count_ciphertexts(words, clients), *PART, dtype=torch.int64),)}

    def protect(self, words: Words, announcement: Mapping[str, Message], own: Participant) -> Message:
        """Encrypt a client's integer update with the joint public key, and sign the ciphertexts' digests."""
        holders, key = require_key(announcement, self.threshold, own)
        rows = load_scheme(self.python).encrypt(packing.pack(words, largest_weight(own.clients)), key)
        proof = sign_parts(digests(rows[:, 1]), holders.name, own)
        return torch.tensor(holders.numbers, dtype=torch.int32), proof, rows

    def reply(self, kind: str, request: Mapping[str, Message], own: Participant) -> Mapping[str, Message]:
        """Answer a request as a key holder: send a card, add keys, check a sum, or partially decrypt a sum."""
        if kind == "keys":
            return make_card(own)
        if kind == "shares":
            return add_keys(request, self.threshold, load_scheme(self.python), own)
        if kind == "survivors":
            return check_sum(request, load_scheme(self.python), own)
        return open_sum(request, self.threshold, load_scheme(self.python), own)

    def set_up(self, candidates: Sequence[int]) -> Steps[Mapping[str, Message]]:
        """Choose key holders among the candidates, generate their joint key, and return the announcement."""
        return set_up(candidates, self.holders, self.threshold, collect_joint_key)

    def recover(self, uploads: Sequence[Upload], words: Words, clients: int) -> Steps[Words]:
        """Add the encrypted uploads, and let the key holders decrypt their sum."""
        scheme = load_scheme(self.python)
        summed = add_up(uploads, _count_ciphertexts(words, clients), scheme)
        integers = yield from decrypt(summed, uploads, self.threshold, scheme)
        return packing.unpack(integers, words, largest_weight(clients))


def _count_ciphertexts(words: Words, clients: int) -> int:
    """Return the number of ciphertexts needed for one client's packed words."""
    return ciphertexts(packing.length(words, largest_weight(clients)))


def _empty(*shape: int, dtype: torch.dtype = torch.uint8) -> torch.Tensor:
    """Return an uninitialised tensor that describes a shape and dtype in a message schema."""
    return torch.empty(*shape, dtype=dtype)  # takes no memory before it is written


def _meta(*shape: int, dtype: torch.dtype = torch.uint8) -> torch.Tensor:
    """Return a tensor on the meta device, which only describes a shape and dtype."""
    return torch.empty(*shape, dtype=dtype, device="meta")
