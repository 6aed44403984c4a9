"""Secure aggregation by pairwise masks, which cancel in the sum; drop-outs' masks are recovered from secret shares.

Client u uploads x_u + PRG(b_u) + sum of PRG(s_uv) over neighbours v < u - sum of PRG(s_uv) over neighbours v > u. Both
neighbours derive s_uv by a Diffie-Hellman key agreement; b_u is random. The neighbours hold Shamir shares of b_u and of
u's private key. After the uploads they reveal b_u if u has uploaded, or else the key, and never both: both together
would reveal x_u, were it to arrive later.

All that the server says about a round is one byte for each client, its stage. Clients sign the last such list, and
reveal shares only if t of the h holders of their own secrets have signed the same one. By default t > 2h/3, as Bonawitz
et al. recommend against a malicious server: if it lies, it still obtains nothing but a sum, unless a third of the
holders around a client collude with it. The sum can be recovered while less than a third around each client is lost.

The neighbours are those of a k-regular Harary graph over the round's clients in a pseudo-random order, which clients
compute themselves. By default k = 5 (28 + ln n), at most n - 1: by the Chernoff bound, the probability that a third
around any client colludes, or is lost, is below 2^-40 if a tenth of all n clients does so. Thus up to 160 clients are
all neighbours of each other.

A client signs one list of survivors in a round, and after that gives no new keys for it: a round whose sum can't be
recovered is lost.

Not protected: the sum itself; the sum's correctness, which any client can spoil; updates, if the server selects clients
most of which are its own.

Sources: Bonawitz et al., "Practical secure aggregation for privacy-preserving machine learning", CCS 2017, figure 4;
for the graph, Bell et al., "Secure single-server aggregation with (poly)logarithmic overhead" (SecAgg+), CCS 2020.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import ceil, log

import torch
from cryptography.exceptions import InvalidTag
from torch import Tensor

from quorate.core.errors import DataError, RecipeError, RunError
from quorate.core.keys import KEY_BYTES, SIGNATURE_BYTES, is_signed
from quorate.core.messages import Message, Ragged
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
from quorate.privacy.secure_aggregation.common.masks import add_mask
from quorate.privacy.secure_aggregation.common.members import require_member
from quorate.privacy.secure_aggregation.common.pairwise_graph import (
    ABSENT,
    KNOWN,
    SHARED,
    SURVIVED,
    client_ring,
    clients_at,
)
from quorate.privacy.secure_aggregation.common.pairwise_keys import KEYS, Keys, cipher, derive_mask_key, public_key
from quorate.privacy.secure_aggregation.common.pairwise_memory import (
    Memory,
    new_keys,
    require_next,
    require_single_survivor_list,
)
from quorate.privacy.secure_aggregation.common.shamir import SHARE_BYTES, combine, split

_SEALED_BYTES = 2 * SHARE_BYTES + 16


@dataclass(frozen=True)
class Pairwise:
    """Secure aggregation by pairwise masks, which cancel in the sum; no party knows all of them.

    Args:
        neighbors: the number of neighbours k (even) with which each client shares masks and secrets; None: all others
            for up to 160 clients, and 170 to 190 for more.
        threshold: the number of shares t that recover a secret, more than half of the k + 1 held by a client and its
            neighbours; None: the smallest number above two thirds.
        per_round: whether clients are prepared anew in each round: a property of the protocol, not to be changed.
    """

    neighbors: int | None = None
    threshold: int | None = None
    per_round: bool = True

    def check(self, clients: int, cohort: int, minimum: int) -> None:
        """Refuse sums of one update, impossible graphs, and thresholds that let the server obtain both secrets."""
        if min(cohort, minimum) < 2:
            raise RecipeError("the sum of one client's updates is that client's update", "at least 2 clients in a sum")
        if self.neighbors is not None and (self.neighbors < 2 or self.neighbors % 2):
            raise RecipeError(
                f"`neighbors` must be an even number, at least 2; got {self.neighbors}",
                f"neighbors = {max(2, self.neighbors + 1)}",
            )
        holders, threshold = self._holders_and_threshold(cohort)
        if not holders // 2 < threshold <= holders:
            raise RecipeError(
                f"`threshold` must be more than half of the {holders} clients that hold shares of a secret, and at most"
                f" all: else the server can obtain both secrets of a client; got {threshold}",
                f"threshold = {2 * holders // 3 + 1}",
            )

    def count_colluders(self, clients: int) -> int:
        """Return how many neighbours can read an update if they give their secrets to the server."""
        return self._holders_and_threshold(clients)[1]

    def visibility(self, clients: int) -> Mapping[str, str]:
        """Return what server, clients and colluding parties can read."""
        holders, threshold = self._holders_and_threshold(clients)
        colluding = min(2 * threshold - holders, holders - 1)
        return {
            "server": "the sum of a round's updates; of each client, its number of samples and steps",
            "other clients": "the global model only",
            f"fewer than {colluding} of a client's {holders - 1} neighbours": "nothing more, even with the server",
            f"{colluding} of a client's {holders - 1} neighbours with the server": "possibly that client's update",
        }

    def _holders_and_threshold(self, selected: int) -> tuple[int, int]:
        """Return how many clients hold shares of a secret (including its owner), and how many shares recover it."""
        neighbors = 2 * ceil(2.5 * (28 + log(selected))) if self.neighbors is None else self.neighbors
        holders = min(selected, neighbors + 1)
        return holders, 2 * holders // 3 + 1 if self.threshold is None else self.threshold

    def _holders(self, client: int, stages: bytes, round: int, stage: int = KNOWN) -> list[int]:
        """Return the holders of a client's secrets (its neighbours and itself) that have reached a stage."""
        ring, places = client_ring(stages, round)
        holders, _ = self._holders_and_threshold(len(ring))
        first = places[client] - holders // 2
        found = (ring[(first + step) % len(ring)] for step in range(holders))
        return sorted(each for each in found if stages[each] >= stage)

    def _threshold(self, stages: bytes) -> int:
        """Return how many shares recover a secret: more than half, even if the server selects too many clients."""
        holders, threshold = self._holders_and_threshold(len(stages) - stages.count(ABSENT))
        return max(threshold, holders // 2 + 1)

    # Shapes.

    def announcement_like(self, clients: int) -> Mapping[str, Message]:
        """Return an empty schema: clients know their masks before they are asked to train."""
        return {}

    def protected_like(self, words: Words, clients: int) -> Message:
        """Return the schema of an upload: the masked words, then the client's stage list and its public mask key."""
        return (*words, torch.empty(clients + KEY_BYTES, dtype=torch.uint8))

    def request_like(self, kind: str, words: Words, clients: int) -> Mapping[str, Message]:
        """Return the schema of a request: the stage list, and each holder's keys, encrypted shares or signature."""
        stages = (torch.empty(clients, dtype=torch.uint8),)
        if kind == "shares":
            return {
                "stages": stages,
                "keys": self._rows_schema(KEYS.size, clients),
                "sealed": self._rows_schema(_SEALED_BYTES, clients),
            }
        if kind == "survivors":
            return {"stages": stages}
        return {} if kind == "keys" else {"signatures": self._rows_schema(SIGNATURE_BYTES, clients)}

    def reply_like(self, kind: str, words: Words, clients: int) -> Mapping[str, Message]:
        """Return a reply's schema: the client's keys, encrypted shares, survivors' signature or revealed shares."""
        if kind == "keys":
            return {"keys": (torch.empty(KEYS.size, dtype=torch.uint8),)}
        if kind == "shares":
            return {"sealed": self._rows_schema(_SEALED_BYTES, clients)}
        if kind == "survivors":
            return {"signature": (torch.empty(SIGNATURE_BYTES, dtype=torch.uint8),)}
        return {"shares": self._rows_schema(SHARE_BYTES, clients)}

    def _rows_schema(self, size: int, clients: int) -> Ragged:
        """Return the schema of a table with up to one row of `size` bytes for each holder."""
        return Ragged((torch.empty(self._holders_and_threshold(clients)[0], size, dtype=torch.uint8, device="meta"),))

    # The clients' half.

    def protect(self, words: Words, announcement: Mapping[str, Message], own: Participant) -> Message:
        """Mask words in place.

        With the same keys, a client masks again only if the words are identical, e.g. after a crash.
        """
        memory, digest = Memory.read(own), hashlib.sha256()
        for part in words:
            digest.update(part.contiguous().numpy().data)
        if not memory.mask_key or memory.stage != SHARED or memory.masked not in (b"", digest.digest()):
            raise Refused(
                f"client {own.number} has no unused masks for round {own.round + 1}: it takes part in the next one"
            )
        replace(memory, masked=digest.digest()).write(own)  # masks that are used twice reveal a difference of updates
        public = memory.keys[own.number].mask
        add_mask(words, memory.seed)
        for other in self._holders(own.number, memory.stages, own.round, SHARED):
            if other != own.number:
                key = derive_mask_key(memory.mask_key, public, memory.keys[other].mask)
                add_mask(words, key, 1 if own.number > other else -1)
        return (*words, _to_tensor(memory.stages + public))

    def reply(self, kind: str, request: Mapping[str, Message], words: Words, own: Participant) -> Mapping[str, Message]:
        """Compute a client's reply in a phase.

        The reply holds new keys, encrypted shares, a survivors' signature, or revealed shares.
        """
        if kind == "keys":
            return {"keys": (_to_tensor(new_keys(own)),)}
        memory = Memory.read(own)
        if kind == "sum":
            return {"shares": self._reveal_shares(_from_rows(request["signatures"]), memory, own)}
        stages = request["stages"][0].numpy().tobytes()
        if kind == "survivors":
            return {"signature": (_to_tensor(self._sign_survivors(stages, memory, own)),)}
        if max(stages) == KNOWN:
            return {"sealed": self._share_secrets(stages, _from_rows(request["keys"]), memory, own)}
        self._receive_shares(stages, _from_rows(request["sealed"]), memory, own)
        return {"sealed": _to_rows([], _SEALED_BYTES)}

    def _share_secrets(self, stages: bytes, rows: list[bytes], memory: Memory, own: Participant) -> Ragged:
        """Verify the holders' keys, and split the client's seed and mask key into shares.

        One share is encrypted for each holder.
        """
        if (
            memory.sealed
            and stages == memory.stages
            and [Keys(*KEYS.unpack(row)) for row in rows] == [*memory.keys.values()]
        ):
            return _to_rows([memory.sealed], _SEALED_BYTES)  # a repeated request
        if memory.stages:
            raise Refused(
                f"client {own.number} has shared its secrets of round {own.round + 1}: ask for new keys first"
            )
        holders = self._require_enough(stages, KNOWN, own)
        if len(rows) != len(holders):
            raise Refused(
                f"the server names {len(rows)} clients as holders of client {own.number}'s secrets, but this round's"
                f" graph has {len(holders)}"
            )
        keys = {number: Keys(*KEYS.unpack(row)) for number, row in zip(holders, rows, strict=True)}
        for number, each in keys.items():
            if not is_signed(each.identity, each.keys_payload(number, own.round), each.signature):
                raise Refused(
                    f"the keys that the server names for client {number}, a neighbour in this round's graph, are not"
                    f" signed by it for round {own.round + 1}"
                )
            require_member(own, number, each.identity)
        mine = keys[own.number]
        if mine != memory.keys[own.number]:
            raise Refused(f"the keys that the server names for client {own.number} are not its newest ones")
        threshold = self._threshold(stages)
        points = [number + 1 for number in holders]
        seeds, mask_keys = (split(secret, threshold, points, own.random) for secret in (memory.seed, memory.mask_key))
        sealed = [
            cipher(memory.share_key, each.share, mine.share + each.share).encrypt(bytes(12), seed + mask_key, None)
            for each, seed, mask_key in zip(keys.values(), seeds, mask_keys, strict=True)
        ]
        # Other shares of the same secrets would be too many.
        replace(memory, stages=stages, keys=keys, sealed=b"".join(sealed)).write(own)
        return _to_rows(sealed, _SEALED_BYTES)

    def _receive_shares(self, stages: bytes, rows: list[bytes], memory: Memory, own: Participant) -> None:
        """Decrypt and store the shares of other clients' secrets."""
        if stages == memory.stages:
            return  # a repeated request
        require_next(stages, SHARED, memory, own)
        owners = self._require_enough(stages, SHARED, own)
        if len(rows) != len(owners):
            raise Refused(
                f"the server sends shares of {len(rows)} clients, but client {own.number} holds {len(owners)}"
            )
        shares = {}
        for number, row in zip(owners, rows, strict=True):
            theirs, mine = memory.keys[number].share, memory.keys[own.number].share
            try:
                shares[number] = cipher(memory.share_key, theirs, theirs + mine).decrypt(bytes(12), row, None)
            except InvalidTag as error:
                raise Refused(f"the shares of client {number}'s secrets have been altered") from error
        replace(memory, stages=stages, shares=shares, share_key=b"", sealed=b"").write(own)

    def _sign_survivors(self, stages: bytes, memory: Memory, own: Participant) -> bytes:
        """Sign the survivor list, after deleting the secrets and shares that must not be revealed given that list."""
        if stages != memory.stages or memory.stage != SURVIVED:  # else a repeated request
            require_next(stages, SURVIVED, memory, own)
            self._require_enough(stages, SURVIVED, own)
            require_single_survivor_list(stages, own)
            shares = {
                number: both[:SHARE_BYTES] if stages[number] == SURVIVED else both[SHARE_BYTES:]
                for number, both in memory.shares.items()
            }
            replace(memory, stages=stages, shares=shares, mask_key=b"", seed=b"").write(own)
        return own.signer.sign(memory.keys[own.number].survivors_payload(stages))

    def _reveal_shares(self, signatures: list[bytes], memory: Memory, own: Participant) -> Ragged:
        """Return the stored shares, after verifying that enough neighbours have signed the same survivor list."""
        if memory.stage != SURVIVED:
            raise Refused(f"client {own.number} has signed no list of survivors of round {own.round + 1}")
        signers = self._holders(own.number, memory.stages, own.round, SURVIVED)
        threshold = self._threshold(memory.stages)
        valid = 0
        for number, signature in zip(signers, signatures, strict=False):
            keys = memory.keys[number]
            if valid < threshold and is_signed(keys.identity, keys.survivors_payload(memory.stages), signature):
                valid += 1
        if valid < threshold:
            raise Refused(
                f"{valid} clients in the neighbourhood of client {own.number} have signed the same list of survivors,"
                f" but {threshold} are needed"
            )
        return _to_rows(memory.shares.values(), SHARE_BYTES)

    def _require_enough(self, stages: bytes, stage: int, own: Participant) -> list[int]:
        """Return the holders of this client's secrets that have reached a stage; raise `Refused` if too few have."""
        reached = clients_at(stages, stage)
        if len(stages) != own.clients or max(stages) != stage or own.number not in reached:
            raise Refused(
                f"the server's list of clients in round {own.round + 1} is damaged, or lacks client {own.number} itself"
            )
        if len(reached) < own.minimum:
            raise Refused(
                f"{len(reached)} clients take part in round {own.round + 1}, and the minimum is {own.minimum}",
                f"more clients in a round, or `min_clients = {max(2, len(reached))}` in [privacy] for all",
            )
        holders = self._holders(own.number, stages, own.round, stage)
        threshold = self._threshold(stages)
        if len(holders) < threshold:
            raise Refused(
                f"{len(holders)} clients in the neighbourhood of client {own.number} take part, but {threshold} are"
                " needed"
            )
        return holders

    # The server's half.

    def prepare(
        self, round: int, clients: Sequence[int], size: int
    ) -> Steps[tuple[Sequence[int], Mapping[str, Message]]]:
        """Exchange keys and encrypted shares between neighbours."""
        nothing: Mapping[str, Message] = {}
        replies = yield Phase("keys", dict.fromkeys(clients, nothing))
        keys = {client: reply["keys"][0] for client, reply in replies.items()}
        stages = bytes(KNOWN if client in keys else ABSENT for client in range(size))
        self._require_shares(len(keys), stages)
        known = (_to_tensor(stages),)
        requests = {}
        for client in keys:
            rows = torch.stack([keys[holder] for holder in self._holders(client, stages, round)])
            requests[client] = {"stages": known, "keys": Ragged((rows,)), "sealed": _to_rows([], _SEALED_BYTES)}
        replies = yield Phase("shares", requests)
        sealed = {}
        for client, reply in replies.items():
            holders = self._holders(client, stages, round)
            if len(reply["sealed"][0]) == len(holders):
                sealed[client] = dict(zip(holders, reply["sealed"][0], strict=True))
        stages = bytes(SHARED if client in sealed else stage for client, stage in enumerate(stages))
        self._require_shares(len(sealed), stages)
        known = (_to_tensor(stages),)
        requests = {}
        for client in sealed:
            rows = torch.stack([sealed[owner][client] for owner in self._holders(client, stages, round, SHARED)])
            requests[client] = {"stages": known, "keys": _to_rows([], KEYS.size), "sealed": Ragged((rows,))}
        replies = yield Phase("shares", requests)
        self._require_shares(len(replies), stages)
        return sorted(replies), {}

    def identities(self, announcement: Mapping[str, Message]) -> Mapping[int, bytes]:
        """Return an empty mapping: there are no lasting key holders, as each round has new keys."""
        return {}

    def renew(
        self, announcement: Mapping[str, Message], lost: Collection[int], present: Sequence[int], size: int
    ) -> Steps[Mapping[str, Message]]:
        """Return the announcement unchanged: there are no lasting keys to renew."""
        yield from ()
        return announcement

    def recover(self, uploads: Sequence[Upload], words: Words, size: int) -> Steps[Words]:
        """Add up the masked words, and remove the masks that have not cancelled."""
        total = tuple(torch.zeros_like(each, device="cpu") for each in words)
        round, heads = uploads[0].round, {}
        for upload in uploads:
            if upload.weight != 1 or upload.round != round:
                raise RunError(
                    f"pairwise masks cancel only in a sum of one round with equal weights; got weight {upload.weight}"
                    f" for client {upload.client} in round {upload.round + 1}",
                    'secure_aggregation = "key_holders"',
                )
            *masked, head = upload.message()
            heads[upload.client] = head.numpy().tobytes()
            for sum, part in zip(total, masked, strict=True):
                sum.add_(part)
        stages = Counter(head[:size] for head in heads.values()).most_common(1)[0][0]
        wrong = [client for client, head in heads.items() if head[:size] != stages or stages[client] != SHARED]
        if wrong:
            raise InvalidUploads(
                dict.fromkeys(wrong, "its masks were made for a different set of clients than this round's")
            )
        stages = bytes(SURVIVED if client in heads else stage for client, stage in enumerate(stages))
        self._require_shares(len(heads), stages)
        survivors = {"stages": (_to_tensor(stages),)}
        replies = yield Phase("survivors", dict.fromkeys(heads, survivors))
        signatures = {client: reply["signature"][0] for client, reply in replies.items()}
        missing = torch.zeros(SIGNATURE_BYTES, dtype=torch.uint8)
        requests = {}
        for client in signatures:
            signers = self._holders(client, stages, round, SURVIVED)
            requests[client] = {
                "signatures": Ragged((torch.stack([signatures.get(each, missing) for each in signers]),))
            }
        replies = yield Phase("sum", requests)
        shares: dict[int, dict[int, bytes]] = {client: {} for client in clients_at(stages, SHARED)}
        for client, reply in sorted(replies.items()):
            owners = self._holders(client, stages, round, SHARED)
            if len(reply["shares"][0]) == len(owners):
                for owner, share in zip(owners, _from_rows(reply["shares"]), strict=True):
                    shares[owner][client + 1] = share
        publics = {client: head[size:] for client, head in heads.items()}
        self._remove_masks(total, shares, publics, stages, round)
        return total

    def _remove_masks(
        self,
        total: Words,
        shares: Mapping[int, Mapping[int, bytes]],
        publics: Mapping[int, bytes],
        stages: bytes,
        round: int,
    ) -> None:
        """Subtract the survivors' own masks, and those that they share with drop-outs."""
        threshold = self._threshold(stages)
        for client, points in shares.items():
            if len(points) < threshold:
                raise NotRecoverable(
                    f"{len(points)} clients have sent shares of client {client}'s secret, but {threshold} are needed"
                )
            try:
                secret = combine(dict(list(points.items())[:threshold]))
                if stages[client] == SURVIVED:
                    add_mask(total, secret, -1)
                    continue
                public = public_key(secret)
                for other in self._holders(client, stages, round, SURVIVED):
                    add_mask(total, derive_mask_key(secret, public, publics[other]), -1 if other > client else 1)
            except (DataError, Refused) as error:
                raise NotRecoverable(f"the masks of client {client} can't be removed: {error.problem}") from error

    def _require_shares(self, able: int, stages: bytes) -> None:
        """Raise `NotRecoverable` if fewer clients have replied than are needed to recover a secret."""
        if not able or able < self._threshold(stages):
            raise NotRecoverable(
                f"{able} clients have replied, but {self._threshold(stages) if able else 2} are needed"
            )


def _to_tensor(content: bytes) -> Tensor:
    """Copy bytes into a flat uint8 tensor."""
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)


def _to_rows(rows: Iterable[bytes], size: int) -> Ragged:
    """Pack byte strings into a ragged uint8 table with rows of `size` bytes."""
    joined = b"".join(rows)
    return Ragged((_to_tensor(joined).view(-1, size) if joined else torch.empty(0, size, dtype=torch.uint8),))


def _from_rows(message: Message) -> list[bytes]:
    """Return the rows of a message's first tensor as byte strings."""
    return [row.tobytes() for row in message[0].numpy()]
