"""A protocol of secure aggregation some of whose clients fail at a chosen stage; and one without masks, to compare."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import torch

from quorate.core import registry
from quorate.core.messages import Message
from quorate.privacy.secure_aggregation import Participant, Refused, SecureAggregation, Steps, Upload, Words

_HOLDERS = 5


@dataclass(frozen=True)
class Plain:
    """Send fixed-point numbers as they are: what the server adds up is the plain sum."""

    per_round: bool = False

    def check(self, clients: int, cohort: int, minimum: int) -> None:
        """Accept all numbers."""

    def visibility(self, clients: int) -> Mapping[str, str]:
        return {"server": "each client's update"}

    def announcement_like(self, clients: int) -> Mapping[str, Message]:
        return {}

    def protected_like(self, words: Words, clients: int) -> Message:
        return words

    def protect(self, words: Words, announcement: Mapping[str, Message], own: Participant) -> Message:
        return words

    def prepare(self, round: int, clients: Sequence[int], size: int) -> Steps[Any]:
        yield from ()
        return clients, {}

    def recover(self, uploads: Sequence[Upload], words: Words, size: int) -> Steps[Words]:
        yield from ()
        return tuple(
            sum((upload.message()[part] * upload.weight for upload in uploads), torch.zeros_like(each))
            for part, each in enumerate(words)
        )


@dataclass(frozen=True)
class Lossy:
    """Another protocol, in which a share of the clients fail at a stage, others in each round.

    Args:
        inner: the protocol's name; "plain": without masks.
        share: of the clients.
        stage: "upload", or a kind of request: "keys", "shares", "survivors" or "sum".
    """

    inner: str = "plain"
    share: float = 0.0
    stage: str = "upload"

    @cached_property
    def _protocol(self) -> SecureAggregation:
        if self.inner == "plain":
            return Plain()
        settings = {"holders": _HOLDERS, "threshold": 3} if self.inner == "key_holders" else {}
        return registry.build("secure_aggregation", {"name": self.inner, **settings})  # type: ignore[no-any-return]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._protocol, name)

    def _fails(self, own: Participant, stage: str) -> bool:
        if stage != self.stage:
            return False
        if self.inner == "key_holders" and stage != "upload":  # only holders are asked, few of whom may be lost
            return (own.number - own.round) % _HOLDERS < math.ceil(self.share * _HOLDERS)
        order = sorted(range(own.clients), key=lambda each: hashlib.sha256(f"{each} {own.round}".encode()).digest())
        return own.number in order[: int(self.share * own.clients)]

    def protect(self, words: Words, announcement: Mapping[str, Message], own: Participant) -> Message:
        if self._fails(own, "upload"):
            raise Refused("this client is lost")
        return self._protocol.protect(words, announcement, own)

    def reply(self, kind: str, request: Mapping[str, Message], words: Words, own: Participant) -> Mapping[str, Message]:
        if self._fails(own, kind):
            raise Refused("this client is lost")
        return self._protocol.reply(kind, request, words, own)
