"""Secure aggregation with key holders: clients mask their updates, and t of n holders reveal the sum of the masks.

An update is masked by one random stream for each group of n - t + 1 holders. The client encrypts the stream's seed to
each holder of the group, and uploads once: there are no rounds between clients, an update may be late, and a client
that disconnects costs nothing. To remove the masks, the server asks holders for the sum of the streams over a named set
of uploads. Any t holders know all streams between them; fewer than t lack at least one of each update.

A holder that has lost its folder makes a new key; it can't open what was encrypted to the old one, and other holders
stand in for it. Holders that are gone are replaced when fewer than t are left.

Holders reveal one sum only for each upload. Since t is more than half of n, two sums that differ by one client can't
both be revealed, even to a server that lies about who has taken part, unless 2 t - n holders collude with it. Not
protected: updates if t holders collude with the server, which can choose them if the recipe does not list them; the sum
itself.

Other schemes than replicated shares need a second round with the clients, or reveal a key when a holder drops out.

Source: Cramer, Damgard and Ishai, "Share conversion, pseudorandom secret-sharing and applications to secure
computation", TCC 2005, section 2, for replicated shares of a random stream.
"""

from __future__ import annotations

import hashlib
import json
import struct
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import combinations
from math import comb

import torch
from torch import Tensor

from quorate.core.errors import DataError, RecipeError
from quorate.core.keys import KEY_BYTES, SEALED_BYTES, SIGNATURE_BYTES, Unsealer, is_signed, seal
from quorate.core.messages import Message, Ragged
from quorate.privacy.secure_aggregation import (
    MAX_WEIGHT,
    InvalidUploads,
    NotRecoverable,
    Participant,
    Phase,
    Refused,
    Replies,
    Steps,
    Upload,
    Words,
)
from quorate.privacy.secure_aggregation.common.masks import add_mask
from quorate.privacy.secure_aggregation.common.members import require_member

_LABEL = b"quorate key holders 1"
_HOLDERS, _STREAMS = 5, 40  # by default; at most
_HOLDER = struct.Struct(f"<I{KEY_BYTES}s{KEY_BYTES}s{SIGNATURE_BYTES}s")  # number, encryption key, identity, signature
_REMEMBERED = 100  # rounds for which holders remember what they have revealed; they refuse older uploads
_KEY, _LATEST = "holder key", "latest round"
_FAULTS = ("", "its masks are not made as the protocol says", "its public key has changed, or is of no member")


@dataclass(frozen=True)
class KeyHolders:
    """Secure aggregation by masks whose sum is revealed by t of n key holders, who are clients of the federation.

    Args:
        holders: the number of key holders n, taken from the first clients to connect, or a list of client numbers;
            None: 5, or all clients if there are fewer.
        threshold: the number of holders t needed to reveal a sum, more than half of n; None: all but one.
        per_round: whether clients are prepared anew in each round: a property of the protocol, not to be changed.
    """

    holders: int | tuple[int, ...] | None = None
    threshold: int | None = None
    per_round: bool = False

    def check(self, clients: int, cohort: int, minimum: int) -> None:
        """Validate `holders` and `threshold`: the server must not obtain two sums, and masks must not be too many."""
        n, t = self._holders_and_threshold(clients)
        if (
            not 1 <= n <= clients
            or {*self._holder_numbers(clients)} - {*range(clients)}
            or len({*self._holder_numbers(clients)}) < n
        ):
            raise RecipeError(
                f"`holders` must be a count of up to {clients} clients, or a list of distinct client numbers counted"
                f" from 0; got {self.holders}",
                f"holders = {min(5, clients)}",
            )
        if not n // 2 < t <= n:
            raise RecipeError(
                f"`threshold` must be more than half of the {n} holders, and at most all, got {t}: else the server can"
                " obtain two sums, whose difference is one client's update",
                f"threshold = {n // 2 + 1}",
            )
        if comb(n, t - 1) > _STREAMS:
            raise RecipeError(
                f"{n} holders with threshold {t} take {comb(n, t - 1)} masks for each update, more than {_STREAMS}",
                f"holders = {min(5, clients)}",
            )

    def count_colluders(self, clients: int) -> int:
        """Return how many key holders can read an update if they give their secrets to the server."""
        return self._holders_and_threshold(clients)[1]

    def visibility(self, clients: int) -> Mapping[str, str]:
        """Return what server, holders and colluding parties can read."""
        n, t = self._holders_and_threshold(clients)
        return {
            "server": "the weighted sum of a round's updates; of each client, its number of samples and steps",
            "other clients": "the global model only",
            f"{2 * t - n} of {n} key holders with a dishonest server": "possibly single updates",
            f"{t} of {n} key holders with the server": "each client's update",
        }

    def _holders_and_threshold(self, clients: int) -> tuple[int, int]:
        """Return the number of key holders n and the threshold t, with defaults filled in."""
        n = len(self._holder_numbers(clients))
        return n, max(n // 2 + 1, n - 1) if self.threshold is None else self.threshold

    def _holder_numbers(self, clients: int) -> Sequence[int]:
        """Return the client numbers of the configured key holders."""
        if isinstance(self.holders, tuple):
            return self.holders
        return range(min(_HOLDERS, clients) if self.holders is None else self.holders)

    def _groups(self, clients: int) -> _Groups:
        """Return the groups of key holders that each share one mask stream."""
        return _Groups(*self._holders_and_threshold(clients))

    # Shapes.

    def announcement_like(self, clients: int) -> Mapping[str, Message]:
        """Return the schema of the announcement: one row of public keys for each holder."""
        return {"holders": (torch.empty(self._holders_and_threshold(clients)[0], _HOLDER.size, dtype=torch.uint8),)}

    def protected_like(self, words: Words, clients: int) -> Message:
        """Return the schema of an upload: the masked words, and the envelope with the encrypted seeds."""
        return (*words, torch.empty(self._groups(clients).envelope_bytes, dtype=torch.uint8))

    def request_like(self, kind: str, words: Words, clients: int) -> Mapping[str, Message]:
        """Return the schema of a request: the uploads' envelopes and weights, and which mask streams to add up."""
        if kind == "keys":
            return {}
        groups = self._groups(clients)
        envelopes = torch.empty(clients, groups.envelope_bytes, dtype=torch.uint8, device="meta")
        uploads = Ragged((envelopes, torch.empty(clients, dtype=torch.int32, device="meta")))
        streams = {"streams": (torch.empty(len(groups.members), dtype=torch.uint8),)} if kind == "sum" else {}
        return {"uploads": uploads, **streams}

    def reply_like(self, kind: str, words: Words, clients: int) -> Mapping[str, Message]:
        """Return the schema of a holder's reply: its key, the uploads that it can't use, or the sum of its masks."""
        if kind == "keys":
            return {"key": (torch.empty(_HOLDER.size, dtype=torch.uint8),)}
        if kind == "survivors":
            return {"invalid": Ragged((torch.empty(clients, dtype=torch.uint8, device="meta"),))}
        return {"masks": words}

    # The clients' half.

    def protect(self, words: Words, announcement: Mapping[str, Message], own: Participant) -> Message:
        """Mask words in place, and encrypt the seeds of the masks to the holders."""
        groups = self._groups(own.clients)
        holders = [_HOLDER.unpack(bytes(row.tolist())) for row in announcement["holders"][0]]
        if len(holders) != groups.n or len({holder[0] for holder in holders}) != groups.n:
            raise Refused(
                f"the server names {len(holders)} key holders, but the recipe requires {groups.n} distinct ones"
            )
        for number, key, identity, signature in holders:
            if own.members is None and number == own.number and identity != own.signer.public:
                raise Refused(
                    f"client {number} has a new public key, and can take part once the other clients have received it"
                )
            require_member(own, number, identity)
            if not is_signed(identity, _LABEL + struct.pack("<I", number) + key, signature):
                raise Refused(f"the key of holder {number} is not signed by client {number}")
        if isinstance(self.holders, tuple) and [holder[0] for holder in holders] != list(self.holders):
            raise Refused(f"the key holders are clients {self.holders}, not {tuple(holder[0] for holder in holders)}")
        seeds = [own.random(KEY_BYTES) for _ in groups.members]
        for seed in seeds:
            add_mask(words, seed)
        label = _label(own.number, own.round) + own._context
        content = struct.pack("<IQ", own.number, own.round) + own.signer.public
        content += b"".join(struct.pack("<I", holder[0]) for holder in holders)
        content += b"".join(hashlib.sha256(label + seed).digest() for seed in seeds)
        for place, holder in enumerate(holders):
            held = b"".join(seeds[group] for group in groups.groups_containing(place))
            content += seal(held, holder[1], label, own.random(KEY_BYTES))  # an auditor repeats `own.random`
        return (*words, _to_tensor(content + own.signer.sign(label + content)))

    def reply(self, kind: str, request: Mapping[str, Message], words: Words, own: Participant) -> Mapping[str, Message]:
        """Compute a key holder's reply: its signed key, the faults of the uploads, or the weighted sum of its masks."""
        if kind == "keys":
            key = _holder_key(own, create=True)
            signed = own.signer.sign(_LABEL + struct.pack("<I", own.number) + key.public)
            return {"key": (_to_tensor(_HOLDER.pack(own.number, key.public, own.signer.public, signed)),)}
        envelopes, weights = request["uploads"]
        opened = [self._open_envelope(row.numpy().tobytes(), own) for row in envelopes]
        if kind == "survivors":
            faults = [each if isinstance(each, int) else 0 for each in opened]
            return {"invalid": Ragged((torch.tensor(faults, dtype=torch.uint8),))}
        valid = [each for each in opened if isinstance(each, _Envelope)]
        self._require_revealable(valid, len(opened), weights.tolist(), own)
        total = tuple(torch.zeros_like(each, device="cpu") for each in words)
        (streams,) = request["streams"]
        for group in streams.nonzero().flatten().tolist():
            for upload, weight in zip(valid, weights.tolist(), strict=True):
                if group not in upload.seeds:
                    raise Refused(f"the server asks for a stream that holder {own.number} does not know")
                add_mask(total, upload.seeds[group], weight)
        return {"masks": total}

    def _open_envelope(self, envelope: bytes, own: Participant) -> _Envelope | int:
        """Verify and decrypt an upload's envelope; return its content, or the index of its fault in `_FAULTS`."""
        groups = self._groups(own.clients)
        content, signature = envelope[:-SIGNATURE_BYTES], envelope[-SIGNATURE_BYTES:]
        number, round = struct.unpack_from("<IQ", content)
        identity, label = content[12 : 12 + KEY_BYTES], _label(number, round) + own._context
        if number >= own.clients or not is_signed(identity, label + content, signature):
            return 1
        try:
            require_member(own, number, identity)
        except Refused:
            return 2
        at = 12 + KEY_BYTES
        holders = struct.unpack_from(f"<{groups.n}I", content, at)
        if own.number not in holders:
            raise Refused(f"client {own.number} is not a key holder for these uploads")
        place, at = holders.index(own.number), at + 4 * groups.n
        digests = [content[at + 32 * group : at + 32 * (group + 1)] for group in range(len(groups.members))]
        start = at + 32 * len(digests) + place * groups.sealed_bytes
        try:
            sealed = _holder_key(own).open(content[start : start + groups.sealed_bytes], label)
        except DataError:
            return 1
        seeds = {group: sealed[32 * i : 32 * (i + 1)] for i, group in enumerate(groups.groups_containing(place))}
        if any(hashlib.sha256(label + seed).digest() != digests[group] for group, seed in seeds.items()):
            return 1  # other holders would have received another seed
        return _Envelope(number, round, identity, hashlib.sha256(envelope).digest(), seeds)

    def _require_revealable(
        self, uploads: Sequence[_Envelope], asked: int, weights: list[int], own: Participant
    ) -> None:
        """Refuse a sum that would reveal single updates; otherwise record it in the vault before it is revealed."""
        if len(uploads) < asked:
            raise Refused(f"{asked - len(uploads)} of {asked} uploads are not valid")
        if (clients := len({each.number for each in uploads})) < own.minimum:  # a client may have had two identities
            raise Refused(
                f"the server asks for the sum of {clients} clients' updates, and the minimum is {own.minimum}",
                f"more clients in a round, or `min_clients = {max(2, clients)}` in [privacy] for all",
            )
        if not all(1 <= weight <= MAX_WEIGHT for weight in weights):
            raise Refused(f"weights in a sum must be 1 .. {MAX_WEIGHT}, but the server asks for {weights}")
        latest = max(own.round, int(own.vault.read(_LATEST) or 0))
        if any(each.round < latest - _REMEMBERED for each in uploads):
            raise Refused(f"an upload is more than {_REMEMBERED} rounds old")
        of_set = hashlib.sha256(
            b"".join(sorted(each.digest + bytes([w]) for each, w in zip(uploads, weights, strict=True)))
        ).hexdigest()
        before = {round: _read_revealed_sums(own, round) for round in {each.round for each in uploads}}
        for each in uploads:
            if before[each.round].get(str(each.number), of_set) != of_set:
                raise Refused(
                    f"the update of client {each.number} in round {each.round + 1} is in another sum that was revealed"
                )
        for round, sums in before.items():
            new = sums | {str(each.number): of_set for each in uploads if each.round == round}
            if new != sums:
                own.vault.write(_revealed_name(round), json.dumps(new).encode())
        own.vault.write(_LATEST, str(latest).encode())  # before a record is deleted
        own.vault.delete(_revealed_name(latest - _REMEMBERED - 1))

    # The server's half.

    def prepare(
        self, round: int, clients: Sequence[int], size: int
    ) -> Steps[tuple[Sequence[int], Mapping[str, Message]]]:
        """Collect the holders' keys: from the first n clients or, if one of them is absent, the first n to connect."""
        holders, nothing = self._holder_numbers(size), dict[str, Message]()
        if isinstance(self.holders, tuple) or {*holders} <= {*clients}:
            keys = _verified_keys((yield Phase("keys", dict.fromkeys(holders, nothing), patient=True)))
        else:  # it may never come
            n = len(holders)
            keys = _verified_keys((yield Phase("keys", dict.fromkeys(range(size), nothing), n, patient=True)))
            holders = sorted(keys)[:n] if len(keys) >= n else holders
        missing = [str(holder) for holder in holders if holder not in keys]
        if missing:
            raise NotRecoverable(
                f"the key holders are clients {', '.join(map(str, holders))}, but there is no reply from"
                f" {', '.join(missing)}",
                'start them, or name others: secure_aggregation = {name = "key_holders", holders = [...]}',
            )
        return clients, {"holders": (torch.stack([keys[holder] for holder in holders]),)}

    def identities(self, announcement: Mapping[str, Message]) -> Mapping[int, bytes]:
        """Return the identities of the key holders."""
        rows = [_HOLDER.unpack(bytes(row.tolist())) for row in announcement["holders"][0]]
        return {number: identity for number, _, identity, _ in rows}

    def renew(
        self, announcement: Mapping[str, Message], lost: Collection[int], present: Sequence[int], size: int
    ) -> Steps[Mapping[str, Message]]:
        """Ask lost holders for new keys.

        If fewer than t holders remain, this replaces some, waiting for clients if needed.
        """
        (rows,), nothing, (n, t) = announcement["holders"], dict[str, Message](), self._holders_and_threshold(size)
        places = {number: place for place, number in enumerate(self.identities(announcement))}
        replies = yield Phase("keys", {each: nothing for each in places if each in lost and each in present})
        new = {places[holder]: row for holder, row in _verified_keys(replies).items()}
        missing = [each for each in places if each in lost and places[each] not in new]
        if n - len(missing) < t:
            others = [] if isinstance(self.holders, tuple) else [each for each in range(size) if each not in places]
            asked = [each for each in present if each in others][: len(missing)]
            rows_of_others = _verified_keys((yield Phase("keys", dict.fromkeys(asked, nothing))))
            new |= {places[gone]: row for gone, row in zip(missing, rows_of_others.values(), strict=False)}
            missing = missing[len(rows_of_others) :]
            if n - len(missing) < t:  # holders may never return, for instance because they are revoked
                awaited = [*missing, *(each for each in others if each not in rows_of_others)]
                enough = len(missing) - n + t
                found = _verified_keys((yield Phase("keys", dict.fromkeys(awaited, nothing), enough, patient=True)))
                if len(found) < enough:
                    left = n - len(missing) + len(found)
                    raise NotRecoverable(f"{left} of {n} key holders reply, but {t} are needed")
                free = [places[each] for each in missing if each not in found]
                new |= {places[each]: found.pop(each) for each in missing if each in found}
                new |= dict(zip(free, found.values(), strict=False))
        changed = {place: row for place, row in new.items() if not torch.equal(row, rows[place])}
        if not changed:
            return announcement
        return {"holders": (torch.stack([changed.get(place, row) for place, row in enumerate(rows)]),)}

    def recover(self, uploads: Sequence[Upload], words: Words, size: int) -> Steps[Words]:
        """Add up the masked words, and subtract the sum of the masks."""
        groups = self._groups(size)
        total = tuple(torch.zeros_like(each) for each in words)
        rows = []
        for upload in uploads:
            *masked, envelope = upload.message()
            rows.append(envelope.clone())  # a view would keep the whole upload in memory
            for sum, part in zip(total, masked, strict=True):
                sum.add_(part, alpha=upload.weight)
        weights = torch.tensor([upload.weight for upload in uploads], dtype=torch.int32)
        named: Mapping[str, Message] = {"uploads": Ragged((torch.stack(rows), weights))}
        chosen_by = [struct.unpack_from(f"<{groups.n}I", row.numpy().tobytes(), 12 + KEY_BYTES) for row in rows]
        ((holders, _),) = Counter(chosen_by).most_common(1)
        if late := [upload.client for upload, each in zip(uploads, chosen_by, strict=True) if each != holders]:
            raise InvalidUploads(dict.fromkeys(late, "it was masked for key holders that have since been replaced"))
        agreeing, others = list[int](), list(holders)
        faults = dict[int, str]()
        while len(agreeing) < groups.t <= len(agreeing) + len(others):
            needed = groups.t - len(agreeing)
            replies = yield Phase("survivors", dict.fromkeys(others, named), needed)
            for holder, reply in replies.items():
                others.remove(holder)
                found = [(place, fault) for place, fault in enumerate(reply["invalid"][0].tolist()) if fault]
                faults |= {uploads[place].client: _FAULTS[min(fault, len(_FAULTS) - 1)] for place, fault in found}
                if not found:  # else the holder may have lost its key, and others can do without it
                    agreeing.append(holder)
            if len(replies) < needed:
                break
        if faults and len(agreeing) < groups.t:
            raise InvalidUploads(faults)
        turns = {holder: (place - uploads[0].round) % groups.n for place, holder in enumerate(holders)}
        able = sorted(
            [*agreeing, *others], key=lambda holder: (holder in others, turns[holder])
        )  # others in each round
        missing = set(range(len(groups.members)))
        while missing:
            shares = groups.assign_groups(missing, [holders.index(each) for each in able])
            if not shares:
                raise NotRecoverable(f"{len(able)} of {groups.n} key holders reply, but {groups.t} are needed")
            requests = {}
            for place, streams in shares.items():
                chosen = torch.zeros(len(groups.members), dtype=torch.uint8)
                chosen[streams] = 1
                requests[holders[place]] = {**named, "streams": (chosen,)}
            replies = yield Phase("sum", requests)
            able = [holder for holder in able if holder not in requests or holder in replies]
            for holder, reply in replies.items():
                for sum, masks in zip(total, reply["masks"], strict=True):
                    sum.sub_(masks)
                missing -= set(shares[holders.index(holder)])
        return total


@dataclass(frozen=True)
class _Envelope:
    """The content of an upload's envelope, as decrypted by one key holder.

    Args:
        digest: SHA-256 of the envelope.
        seeds: seeds of the mask streams that the holder knows, by group.
    """

    number: int
    round: int
    identity: bytes
    digest: bytes
    seeds: Mapping[int, bytes]


@dataclass(frozen=True)
class _Groups:
    """The groups of n - t + 1 holders that share a stream; holders are counted from 0."""

    n: int
    t: int

    @cached_property
    def members(self) -> list[tuple[int, ...]]:
        """The holders of each group."""
        return list(combinations(range(self.n), self.n - self.t + 1))

    def groups_containing(self, holder: int) -> list[int]:
        """Return the indices of the groups that a holder belongs to."""
        return [group for group, members in enumerate(self.members) if holder in members]

    @property
    def sealed_bytes(self) -> int:
        """Size in bytes of the encrypted seeds for one holder."""
        return SEALED_BYTES + KEY_BYTES * comb(self.n - 1, self.n - self.t)

    @property
    def envelope_bytes(self) -> int:
        """Size in bytes of an upload's envelope."""
        own = 12 + KEY_BYTES + 4 * self.n + 32 * len(self.members)
        return own + self.n * self.sealed_bytes + SIGNATURE_BYTES

    def assign_groups(self, groups: Iterable[int], able: Sequence[int]) -> dict[int, list[int]]:
        """Assign each group to an available member, preferring the first t in `able`; {} if a group has none."""
        shares: dict[int, list[int]] = {}
        for group in groups:
            within = [holder for holder in able if holder in self.members[group]]
            if not within:
                return {}
            first = [holder for holder in within if holder in able[: self.t]] or within
            shares.setdefault(min(first, key=lambda holder: len(shares.get(holder, ()))), []).append(group)
        return shares


def _verified_keys(replies: Replies) -> dict[int, Tensor]:
    """Return the keys in the holders' replies, dropping those with a wrong client number or signature."""
    found = {}
    for holder, reply in replies.items():
        number, key, identity, signature = _HOLDER.unpack(reply["key"][0].numpy().tobytes())
        if number == holder and is_signed(identity, _LABEL + struct.pack("<I", number) + key, signature):
            found[holder] = reply["key"][0]
    return found


def _label(number: int, round: int) -> bytes:
    """Return the label that binds an upload's seeds and signature to a client and a round."""
    return _LABEL + struct.pack("<IQ", number, round)


def _to_tensor(content: bytes) -> Tensor:
    """Copy bytes into a flat uint8 tensor."""
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)


def _holder_key(own: Participant, create: bool = False) -> Unsealer:
    """Load the key holder's private key from its vault; if it is missing, create it or raise `Refused`."""
    private = own.vault.read(_KEY)
    if private is None:
        if not create:
            raise Refused(f"client {own.number} has lost its key holder's key for this run")
        private = own.random(KEY_BYTES)
        own.vault.write(_KEY, private)
    return Unsealer(private)


def _revealed_name(round: int) -> str:
    """Return the name of the vault entry that records the sums revealed for a round."""
    return f"revealed {round}"


def _read_revealed_sums(own: Participant, round: int) -> dict[str, str]:
    """Return, by client, the digest of the revealed sum that contained its upload of a round."""
    content = own.vault.read(_revealed_name(round))
    return {} if content is None else dict(json.loads(content))
