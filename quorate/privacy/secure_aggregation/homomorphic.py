"""Threshold homomorphic encryption: t of n key holders together decrypt the sum of encrypted updates, and nothing else.

The scheme is BFV, as OpenFHE implements it; see `quorate.privacy.homomorphic`. The first n clients become key holders.
A client needs their joint public key only, so it may upload at any time. Up to n - t holders may be absent.

A key holder refuses a sum of too few clients, one of updates that their clients have not signed, and an update that is
in another sum. It can't see in a ciphertext what was added to it. So the holders add up the clients' ciphertexts again,
each of them a part, and decrypt what 2 t - n of them have signed.

What is not protected:

- t holders that share their keys with the server can decrypt every update. 2 t - n holders that help a server which
  lies about the uploads can reveal single updates, or keys of others: 4 of 5 withstand two such holders, 3 of 5 none.
- A client can't prove that it has encrypted an update. One that helps a lying server can choose its ciphertexts so that
  those of others cancel, or so that what holders reply reveals their keys. So use this with known clients, `members` in
  [privacy], or with a server that follows the protocol. The masks of `key_holders` have no such weakness.
- A wrong partial decryption, or keys that are not made as described, go unnoticed.
- The sum itself can reveal something: that needs differential privacy.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from math import comb

import torch

from quorate.core.errors import RecipeError
from quorate.core.keys import SIGNATURE_BYTES
from quorate.core.messages import Message, Ragged
from quorate.privacy.homomorphic import packing
from quorate.privacy.homomorphic.scheme import CIPHERTEXT, MOST_KEYS, PART, ciphertexts, load_scheme
from quorate.privacy.secure_aggregation import MAX_WEIGHT, Participant, Steps, Upload, Words
from quorate.privacy.secure_aggregation._encrypted_sums import (
    DIGEST,
    MOST_TERMS,
    PROOF,
    add_up,
    check_sum,
    decrypt,
    open_sum,
    sign_upload,
)
from quorate.privacy.secure_aggregation._joint_key import (
    CARD,
    LINK,
    SEALED,
    add_keys,
    announcement_like,
    groups,
    identities,
    make_card,
    require_key,
    set_up,
)

_HOLDERS = 5


@dataclass(frozen=True)
class Homomorphic:
    """Secure aggregation by threshold homomorphic encryption.

    Args:
        holders: number of clients that hold keys, n; None: 5, or all clients if there are fewer.
        threshold: t, holders that decrypt a sum, more than half of n; None: the smallest such number.
        python: name or path of a Python that has the package openfhe; None: look for one.
    """

    holders: int | None = None
    threshold: int | None = None
    python: str | None = None

    @property
    def per_round(self) -> bool:
        """Clients are prepared once: each can encrypt with the joint public key."""
        return False

    def check(self, clients: int, cohort: int, minimum: int) -> None:
        """Refuse numbers with which nothing would be protected, or no sum could be computed."""
        n, t = self._numbers(clients)
        if n < 1:
            raise RecipeError(f"`holders` is a number of clients, at least 1; got {n}", f"holders = {min(5, clients)}")
        if n > clients:
            raise RecipeError(f"{n} key holders are more than {clients} clients", f"holders = {min(5, clients)}")
        if not n < 2 * t <= 2 * n:  # else two groups could decrypt different sums
            raise RecipeError(f"threshold = {t} is no majority of holders = {n}", f"threshold = {n // 2 + 1}")
        if (keys := comb(n, t - 1)) > MOST_KEYS:
            raise RecipeError(
                f"{t} of {n} key holders need {keys} keys, and {MOST_KEYS} are possible", f"holders = {min(7, clients)}"
            )
        if not 2 <= minimum <= cohort:
            raise RecipeError(f"a sum of {minimum} to {cohort} updates can't be protected", "a minimum of 2 or more")
        if cohort > (most := min(clients, MOST_TERMS)):
            raise RecipeError(f"a sum of {cohort} encrypted updates is too large", f"at most {most} updates")

    def count_colluders(self, clients: int) -> int:
        """Return how many key holders can read an update if they give their secrets to the server."""
        return self._numbers(clients)[1]

    def visibility(self, clients: int) -> Mapping[str, str]:
        """Return what server, holders and colluding parties can read."""
        n, t = self._numbers(clients)
        return {
            "server": "the weighted sum of a round's updates; of each client, its number of samples and steps",
            "other clients": "the global model only",
            "one client with a server that lies": "possibly each client's update",
            f"{2 * t - n} of {n} key holders with a server that lies": "possibly each client's update",
            f"{t} of {n} key holders with the server": "each client's update",
        }

    def announcement_like(self, clients: int) -> Mapping[str, Message]:
        """Describe the joint public key, and its holders."""
        return announcement_like(self._numbers(clients)[0])

    def protected_like(self, words: Words, clients: int) -> Message:
        """Describe an upload: the numbers of the key holders, a proof, and ciphertexts."""
        return (
            _empty(self._numbers(clients)[0], dtype=torch.int32),
            _empty(PROOF),
            _empty(_count(words, clients), *CIPHERTEXT, dtype=torch.int64),
        )

    def request_like(self, kind: str, words: Words, clients: int) -> Mapping[str, Message]:
        """Describe the requests of a phase."""
        count = _count(words, clients)
        if kind == "keys":
            return {}
        if kind == "shares":
            return {**self.announcement_like(clients), "sealed": Ragged((_meta(len(self._groups(clients)), SEALED),))}
        most = min(clients, MOST_TERMS)
        uploads = (_meta(most, 2, dtype=torch.int64), _meta(most, PROOF), _meta(most, count, DIGEST))
        named = {"digests": (_empty(count, DIGEST),), "uploads": Ragged(uploads)}
        if kind == "survivors":
            terms = Ragged((_meta(MOST_TERMS, *PART, dtype=torch.int64),))
            return {**named, "places": (_empty(count),), "terms": terms}
        checks = Ragged((_meta(count * self._numbers(clients)[0], 1 + SIGNATURE_BYTES + count),))
        seconds = (_empty(count, *PART, dtype=torch.int64),)
        return {**named, "sum": seconds, "keys": (_empty(len(self._groups(clients))),), "checks": checks}

    def reply_like(self, kind: str, words: Words, clients: int) -> Mapping[str, Message]:
        """Describe the replies of a phase."""
        count = _count(words, clients)
        if kind == "keys":
            return {"card": (_empty(CARD),)}
        if kind == "shares":
            sealed = Ragged((_meta(len(self._groups(clients)) * self._numbers(clients)[0], SEALED),))
            return {"key": self.announcement_like(clients)["key"], "link": (_empty(LINK),), "sealed": sealed}
        if kind == "survivors":
            invalid = Ragged((_meta(min(clients, MOST_TERMS)),))
            return {"invalid": invalid, "signature": (_empty(SIGNATURE_BYTES),)}
        return {"part": (_empty(count, *PART, dtype=torch.int64),)}

    def _numbers(self, clients: int) -> tuple[int, int]:
        """Return n and t."""
        n = min(_HOLDERS, clients) if self.holders is None else self.holders
        return n, n // 2 + 1 if self.threshold is None else self.threshold

    def _groups(self, clients: int) -> list[tuple[int, ...]]:
        return groups(*self._numbers(clients))

    def protect(self, words: Words, announcement: Mapping[str, Message], own: Participant) -> Message:
        """Return the encrypted words."""
        holders, key = require_key(announcement, self._numbers(own.clients)[1], own)
        rows = load_scheme(self.python).encrypt(packing.pack(words, _most(own.clients)), key)
        return torch.tensor(holders.numbers, dtype=torch.int32), sign_upload(rows, holders.name, own), rows

    def reply(self, kind: str, request: Mapping[str, Message], words: Words, own: Participant) -> Mapping[str, Message]:
        """Carry out a request to a key holder."""
        threshold = self._numbers(own.clients)[1]
        if kind == "keys":
            return make_card(own)
        if kind == "shares":
            return add_keys(request, threshold, load_scheme(self.python), own)
        if kind == "survivors":
            return check_sum(request, load_scheme(self.python), own)
        return open_sum(request, threshold, load_scheme(self.python), own)

    def prepare(
        self, round: int, clients: Sequence[int], size: int
    ) -> Steps[tuple[Sequence[int], Mapping[str, Message]]]:
        """Let the first clients make the joint key; those that are not present yet are waited for."""
        candidates = [*clients, *(each for each in range(size) if each not in clients)]
        return clients, (yield from set_up(candidates, *self._numbers(size)))

    def identities(self, announcement: Mapping[str, Message]) -> Mapping[int, bytes]:
        """Return the identities of the key holders."""
        return identities(announcement)

    def renew(
        self, announcement: Mapping[str, Message], lost: Collection[int], present: Sequence[int], size: int
    ) -> Steps[Mapping[str, Message]]:
        """Let clients make another joint key, if fewer than t holders are left that can decrypt with this one."""
        left = [each for each in self.identities(announcement) if each not in lost]
        holders, threshold = self._numbers(size)
        if len(left) >= threshold:
            return announcement
        candidates = dict.fromkeys([*present, *range(size)])  # each once
        return (yield from set_up(list(candidates), holders, threshold))

    def recover(self, uploads: Sequence[Upload], words: Words, size: int) -> Steps[Words]:
        """Add encrypted updates one by one, and let the key holders decrypt their sum."""
        scheme = load_scheme(self.python)
        summed = add_up(uploads, _count(words, size), scheme)
        integers = yield from decrypt(summed, uploads, self._numbers(size)[1], scheme)
        return packing.unpack(integers, words, _most(size))


def _most(clients: int) -> int:
    """Return the largest sum of weights."""
    return MAX_WEIGHT * min(clients, MOST_TERMS)


def _count(words: Words, clients: int) -> int:
    return ciphertexts(packing.length(words, _most(clients)))


def _empty(*shape: int, dtype: torch.dtype = torch.uint8) -> torch.Tensor:
    return torch.empty(*shape, dtype=dtype)  # takes no memory before it is written


def _meta(*shape: int, dtype: torch.dtype = torch.uint8) -> torch.Tensor:
    return torch.empty(*shape, dtype=dtype, device="meta")
