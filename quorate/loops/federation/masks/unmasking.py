"""The server's side of `KeyHolders`: it chooses the holders among the workers, and asks them to open a sum."""

from __future__ import annotations

import itertools
import json
import secrets
from collections import defaultdict, deque
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from quorate.core.log import Problem
from quorate.core.messages import Message
from quorate.loops.federation.masks.holder import CLIENTS, MOST_HOLDERS, describe_layout
from quorate.loops.federation.questions import Questions, Tensors, Waiting, run_together, write_bytes
from quorate.loops.federation.trust_settings import FEWEST_SUMMED
from quorate.privacy.secure_aggregation import InvalidUploads, NotRecoverable, Upload
from quorate.privacy.secure_aggregation.key_holders import _HOLDER, KeyHolders, _verified_keys
from quorate.programs.rounds.coding import read_message
from quorate.programs.rounds.messages import (
    Hello,
    InvalidMessage,
)
from quorate.programs.rounds.record import Observer

_PATIENCE = 10.0  # seconds for a holder's reply, besides its transfer
_TRANSFERS = 4  # times the seconds of an upload; the reply is as large, and may wait behind others
_CAREFUL_SUMS = 64


class Committee(NamedTuple):
    """Key holders, with the signed key of each."""

    number: int
    keys: Mapping[int, bytes]

    def announce(self) -> Tensor:
        """Return the keys as rows."""
        return torch.stack([write_bytes(each)[0] for each in self.keys.values()])

    def describe_upload(self, words: Message) -> Message:
        """Return a template of a worker's message: a number, the words, and the envelope."""
        number = torch.empty(1, dtype=torch.int64, device="meta")
        return number, *KeyHolders(len(self.keys)).protected_like(words, CLIENTS)


class Opened(NamedTuple):
    """The words of a sum, and the workers in it."""

    words: Message
    workers: list[int]


def find_key_problem(worker: int, hello: Hello, members: Collection[str] | None) -> str | None:
    """Return why a worker's key as a holder can't be used."""
    key = bytes.fromhex(hello.holder)
    if len(key) != _HOLDER.size or not _verified_keys({worker: {"key": write_bytes(key)}}):
        return "it has no valid key for secure aggregation"
    if members is not None and _HOLDER.unpack(key)[2].hex() not in members:
        return "`members` does not list its key"
    return None


class Unmasking:
    """The holders' keys, and the sums that they open."""

    def __init__(self, questions: Questions, observer: Observer) -> None:
        self._questions = questions
        self._observer = observer
        self.keys: dict[int, bytes] = {}
        """Those of the present workers."""
        self.upload_seconds: deque[float] = deque([0.0], maxlen=256)
        self._failures: defaultdict[int, int] = defaultdict(int)
        self._careful = 0  # the sums before which the holders are asked for invalid uploads
        self.numbers = itertools.count(secrets.randbits(50))
        """For committees and terms, and unlike those of an earlier server."""
        self.committee: Committee | None = None

    def renew_committee(self) -> Committee | None:
        """Replace holders that have left or failed, if there are enough workers."""
        serving = {} if self.committee is None else self.committee.keys
        ordered = sorted(self.keys, key=lambda each: (self._failures[each], serving.get(each) != self.keys[each], each))
        keys = {each: self.keys[each] for each in sorted(ordered[:MOST_HOLDERS])}
        if keys != serving and len(keys) >= FEWEST_SUMMED:
            self.committee = Committee(next(self.numbers), keys)
        return self.committee

    def can_open(self, committee: Committee) -> bool:
        """Return whether all holders but one are present."""
        return len(committee.keys.items() - self.keys.items()) <= 1

    def open_sum(
        self, uploads: Mapping[int, Message], subject: bytes, committee: Committee, fewest: int = 0
    ) -> Waiting[Opened | str]:
        """Return the sum of at least `fewest` masked uploads with their envelopes, or why there is none."""
        fewest = max(fewest, FEWEST_SUMMED)
        self._careful = max(0, self._careful - 1)
        uploads = dict(uploads)
        while len(uploads) >= fewest:
            if not self.can_open(committee):
                return "two of its key holders have left"
            try:
                return Opened((yield from self._recover(uploads, subject, committee)), list(uploads))
            except NotRecoverable as error:
                return error.problem
            except InvalidUploads as error:
                self._careful = _CAREFUL_SUMS
                for worker, why in error.why.items():
                    del uploads[worker]
                    self._observer.note_problem(worker, "fault", f"is left out of a sum: {why}")
        return f"it has only {len(uploads)} of {fewest} workers"

    def _recover(self, uploads: Mapping[int, Message], subject: bytes, committee: Committee) -> Waiting[Message]:
        words = next(iter(uploads.values()))[:-1]
        protocol = KeyHolders(len(committee.keys))
        form = json.dumps([len(committee.keys), describe_layout(words)]).encode()
        common = {"subject": write_bytes(subject), "form": write_bytes(form)}
        turn = next(self.numbers)  # which decides who is spared a reply
        steps = protocol.recover(
            [Upload(worker, turn, 1, partial(tuple, each)) for worker, each in uploads.items()], words, CLIENTS
        )
        replies: Any = None
        while True:
            try:
                phase = steps.send(replies)
            except StopIteration as end:
                return tuple(end.value)
            able = [each for each in phase.requests if (each, self.keys.get(each)) in committee.keys.items()]
            if phase.kind == "survivors" and not self._careful:  # which saves a round trip; `sum` checks them, too
                reliable = sorted(able, key=self._failures.__getitem__)
                if reliable and self._failures[reliable[-1]]:
                    reliable = reliable[: phase.enough]
                replies = {each: {"invalid": (torch.zeros(0, device="cpu"),)} for each in reliable}
                continue
            like = protocol.reply_like(phase.kind, words, len(uploads))
            asked = [self._ask(each, phase.kind, {**phase.requests[each], **common}, like) for each in able]
            found = yield from run_together(asked)
            replies = {holder: each for holder, each in zip(able, found, strict=True) if each is not None}

    def _ask(self, holder: int, kind: str, request: Tensors, like: Tensors) -> Waiting[Tensors | None]:
        reply = yield from self._questions.ask(holder, kind, request, _PATIENCE + _TRANSFERS * max(self.upload_seconds))
        if isinstance(reply, str):
            self._careful = _CAREFUL_SUMS
            self._observer.log(Problem(f"the key holder `{self._observer.name(holder)}` refuses a sum: {reply}"))
        elif reply is not None:
            with suppress(InvalidMessage):
                return {name: read_message(reply, name, each) for name, each in like.items()}
        self._failures[holder] += 1
        return None
