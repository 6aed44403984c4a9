"""A worker's keys: it masks its own words, and removes masks from sums of at least three workers."""

from __future__ import annotations

import itertools
import json
import os
import secrets
import struct
import threading
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import replace

import torch
from torch import Tensor

from quorate.core.digests import DIGEST_BYTES, digest_of_json
from quorate.core.keys import KEY_BYTES, Signer
from quorate.core.messages import Message
from quorate.loops.federation.questions import Tensors, read_bytes
from quorate.loops.federation.trust_settings import FEWEST_SUMMED
from quorate.privacy.fixed_point import DTYPES
from quorate.privacy.secure_aggregation import Participant, Refused
from quorate.privacy.secure_aggregation.common.members import UnpinnedKey
from quorate.privacy.secure_aggregation.common.vaults import MemoryVault
from quorate.privacy.secure_aggregation.key_holders import _HOLDER, KeyHolders, _revealed_name
from quorate.programs.rounds.coding import read_message

CLIENTS = 1 << 16
"""Exceeds the number of any worker."""
MOST_HOLDERS = 4
SENDER = struct.Struct(f"<IQ{KEY_BYTES}s")
"""The beginning of an envelope: a worker, the number of its upload, and its identity."""
_REMEMBERED = 1 << 16  # uploads; older ones of the same process are refused
_COUNTER_BITS = 32  # of an upload's number; the others are drawn for each process


def describe_layout(words: Message) -> list[list[int]]:
    """Return the bits and the length of each tensor."""
    return [[8 * each.element_size(), each.numel()] for each in words]


def demand_uploads(subject: bytes, fewest: int) -> bytes:
    """Return a subject for which the holders open no sum of fewer uploads; each upload is bound to its subject."""
    return subject + fewest.to_bytes(2, "little")


def _bind(own: Participant, subject: bytes, words: Message, holders: int, known: Mapping[int, bytes]) -> Participant:
    """Return the participant for one sum.

    The holders open only uploads that agree on its context. Otherwise a server could give two of three workers a scale
    on which they send zeros, or read the carries of the masks with another word length. A restarted worker may have a
    new identity, so any is taken unless some are pinned.
    """
    if not FEWEST_SUMMED <= holders <= MOST_HOLDERS or max(known, default=CLIENTS) >= CLIENTS:
        raise Refused(f"the server names {holders} key holders, or workers that can't exist")
    pinned = sorted(each.hex() for each in own.pinned or ())
    context = digest_of_json([subject.hex(), describe_layout(words), holders, pinned])
    members = [known.get(each, b"") for each in range(max(known) + 1)]
    minimum = max(own.minimum, int.from_bytes(subject[DIGEST_BYTES:], "little"))
    return replace(own, members=members, minimum=minimum, _context=context)


def add_masks(words: Message, subject: bytes, holders: Tensor, own: Participant) -> Message:
    """Mask words in place, and return them with their envelope."""
    if holders.shape[1] != _HOLDER.size:
        raise Refused("the server has sent damaged keys")
    protocol = KeyHolders(len(holders))
    announcement = {"holders": (holders,)}
    try:
        return protocol.protect(
            words, announcement, _bind(own, subject, words, len(holders), protocol.identities(announcement))
        )
    except UnpinnedKey as error:
        raise Refused(
            "the server names a key holder that `members` does not list, or one member as two, so this worker sends"
            " nothing",
            "ask the other parties, not the server, for the output of `quorate federation key INVITATION`",
        ) from error


class Holder:
    """The secrets of one process.

    Args:
        pinned: The only identities that workers may have; None for any.
        most_bytes: The limit of a reply.
    """

    key: bytes
    """Its signed public key."""

    def __init__(self, worker: int, signer: Signer, pinned: frozenset[bytes] | None, most_bytes: int) -> None:
        self._worker: int | None = None
        self._signer = signer
        self._pinned = pinned
        self._most_bytes = most_bytes
        self._uploads = itertools.count(secrets.randbits(31) << _COUNTER_BITS)
        self._lock = threading.Lock()  # a reply for a broken connection may still be computing
        self._revealed: deque[int] = deque()
        self._forgotten: dict[int, int] = {}  # the last such upload of each process
        self.take_number(worker)

    def take_number(self, worker: int) -> None:
        """Make a new key, unless this process has that number already; a new server may give it another."""
        with self._lock:
            if worker != self._worker:
                self._worker = worker
                self._own = Participant(
                    worker, CLIENTS, 0, FEWEST_SUMMED, MemoryVault(), self._signer, os.urandom, pinned=self._pinned
                )
                self.key = read_bytes(KeyHolders().reply("keys", {}, (), self._own), "key")

    def begin_upload(self) -> Participant:
        """Return the participant that masks the next upload."""
        return replace(self._own, round=next(self._uploads), vault=MemoryVault())

    def reply(self, kind: str, request: Tensors) -> Tensors:
        """Answer a request of `KeyHolders`, or raise a `QuorateError`."""
        holders, words = self._read_form(request)
        protocol = KeyHolders(holders)
        asked = {
            name: read_message(request, name, like)
            for name, like in protocol.request_like(kind, words, CLIENTS).items()
        }
        senders = [SENDER.unpack_from(each.numpy().tobytes()) for each in asked["uploads"][0]]
        known = {worker: identity for worker, _, identity in senders}
        if len(known) != len(senders) or asked["uploads"][1].tolist() != [1] * len(senders):
            raise Refused("a sum must have each of its workers once")
        own = _bind(self._own, read_bytes(request, "subject"), words, holders, known)
        with self._lock:
            if any(upload <= self._forgotten.get(upload >> _COUNTER_BITS, -1) for _, upload, _ in senders):
                raise Refused("an upload is too old")
            reply = protocol.reply(kind, asked, words, own)
            if kind == "sum":
                self._remember([upload for _, upload, _ in senders])
        return reply

    def _read_form(self, request: Tensors) -> tuple[int, Message]:
        """Return the number of holders, and a template of the words."""
        try:
            holders, layout = json.loads(read_bytes(request, "form"))
            words = tuple(torch.empty(int(length), dtype=DTYPES[bits], device="meta") for bits, length in layout)
        except (ValueError, TypeError, KeyError, RuntimeError, OverflowError) as error:
            raise Refused("the request is damaged") from error
        if (
            holders not in range(FEWEST_SUMMED, MOST_HOLDERS + 1)
            or sum(each.nbytes for each in words) > self._most_bytes
        ):
            raise Refused("the request does not fit this run")
        return int(holders), words

    def _remember(self, uploads: Iterable[int]) -> None:
        self._revealed.extend(uploads)
        while len(self._revealed) > _REMEMBERED:
            upload = self._revealed.popleft()
            process = upload >> _COUNTER_BITS
            self._forgotten[process] = max(upload, self._forgotten.get(process, -1))
            self._own.vault.delete(_revealed_name(upload))
