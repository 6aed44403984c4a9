"""A party's stream of a preparation: it agrees on keys, masks its terms, and begins again if a party leaves."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from math import inf
from typing import Any

import numpy as np
import torch
from pydantic import ValidationError

from quorate.core.digests import digest_of_json
from quorate.core.errors import RunError
from quorate.core.keys import KEY_BYTES, Signer, Unsealer, is_signed
from quorate.core.terminal import escape_line
from quorate.engines.grpc import protocol
from quorate.engines.grpc.connection import read_message
from quorate.engines.grpc.reconnection import ReconnectingClient, RetryLimits
from quorate.loops.columns.prepared import Preparation
from quorate.loops.columns.terms import Categories, Stages, Statistics, Words
from quorate.loops.federation.greeting import make_greeting, raise_if_refused
from quorate.loops.federation.preparation import category_table
from quorate.loops.federation.preparation.messages import Awaiting, Keys, Meeting, Part, Preparing, Stage, Stored
from quorate.loops.federation.wire import TIMEOUTS, Rejected
from quorate.network.channels import channel_options
from quorate.network.frames import MalformedMessage, MessageHeader, frame
from quorate.network.identity.credentials import ClientIdentity
from quorate.network.relayed_stream import open_relayed_stream
from quorate.privacy import group_masks

_SILENCE = 300.0  # seconds, in which the largest message arrives on a slow link
_FIRST_NOTICE = 10.0  # seconds until a party says for whom it waits
_REMINDER = 60.0


class _Secrets:
    """A party's keys for one attempt; no mask is used twice."""

    def __init__(self, signer: Signer, opening: Preparing, ticket: str | None) -> None:
        self._subject = digest_of_json([opening.call, opening.request.model_dump_json()])
        self._of_masks = os.urandom(KEY_BYTES)
        self.unsealer = Unsealer()
        masks = group_masks.public_key(self._of_masks)
        signature = signer.sign(self._subject + masks + self.unsealer.public + bytes.fromhex(ticket or ""))
        self.public = Keys(
            masks=masks.hex(),
            letters=self.unsealer.public.hex(),
            identity=signer.public.hex(),
            ticket=ticket,
            signature=signature.hex(),
        )

    def meet(self, meeting: Meeting, workers: int, pinned: frozenset[bytes] | None) -> None:
        """Derive a key with each other party, or raise a `RunError` if the server names wrong ones."""
        identities = {bytes.fromhex(each.identity) for each in meeting.keys}
        is_complete = len(identities) == len(meeting.keys) == workers and self.public in meeting.keys
        if not is_complete or not all(map(self._is_signed, meeting.keys)) or not identities <= (pinned or identities):
            raise RunError(
                "the server names a party that `members` does not list, or keys that are not the parties', so this"
                " party sends nothing",
                "ask the other parties, not the server, for the output of `quorate federation key INVITATION`",
            )
        publics = [bytes.fromhex(each.masks) for each in meeting.keys]
        self._pairs = group_masks.pair_keys(self._of_masks, meeting.keys.index(self.public), publics)
        self._parties = range(workers)
        self._meeting = digest_of_json(meeting.model_dump(mode="json")).hex()
        self.letters = [bytes.fromhex(each.letters) for each in meeting.keys]
        # Pinned identities last, and keep a dishonest member from standing in for another one with its ticket.
        self.tickets = [f"{each.ticket} {each.identity if pinned else ''}" for each in meeting.keys]

    def _is_signed(self, keys: Keys) -> bool:
        content = self._subject + bytes.fromhex(keys.masks + keys.letters + (keys.ticket or ""))
        return is_signed(bytes.fromhex(keys.identity), content, bytes.fromhex(keys.signature))

    def mask(self, words: Words, number: int) -> bytes:
        """Return the words of a stage with masks that cancel in the sum of all parties."""
        masked = self._pairs.masks(self._parties, "preparation", self._meeting, number).add(torch.from_numpy(words))
        return masked.numpy().astype("<i8").tobytes()


class Preparer(ReconnectingClient[Preparation | None]):
    """Connects until the preparation has its result.

    Args:
        opening: The first message, without keys.
        signer: None for a further process of a party.
        pinned: The only identities that parties may have; None for any.
        ticket: This party's, with `privacy`.
        begin: Returns the stages of an attempt, given all parties' tickets, or raises if this party can't take part.
    """

    def __init__(
        self,
        identity: ClientIdentity,
        opening: Preparing,
        signer: Signer | None,
        pinned: frozenset[bytes] | None,
        ticket: str | None,
        begin: Callable[[Sequence[str]], Stages],
        log: Callable[[str], None],
    ) -> None:
        super().__init__(identity, TIMEOUTS, log)
        self._opening = opening
        self._signer = signer
        self._pinned = pinned
        self._ticket = ticket
        self._begin = begin
        self._was_answered = False
        self._notice_due = inf
        self._number = 0
        self.names: tuple[str, ...] = ()
        """Those of the parties, if this process has taken part; none if it has got a stored result."""

    async def run(self, timeout: float) -> Preparation | None:
        """Return the result; None if the run is training, and its server has lost that."""
        return await self._stay_connected(timeout)

    async def _connect(self, address: str) -> Preparation | None:
        secrets = None if self._signer is None else _Secrets(self._signer, self._opening, self._ticket)
        method = f"/{protocol.SERVICE}/{protocol.METHOD}"
        self._notice_due = time.monotonic() + _FIRST_NOTICE
        self.names = ()
        with open_relayed_stream(self._identity, address, channel_options(self._settings), method) as call:
            await call.write(frame(make_greeting()))
            await call.write(frame(self._opening.model_copy(update={"keys": secrets and secrets.public})))
            message, content = await self._read(call, (Stored,) if secrets is None else (Stored, Meeting))
            if isinstance(message, Stored):
                return self._read_stored(bytes(content)) if len(content) else None
            assert isinstance(message, Meeting)
            assert secrets is not None
            secrets.meet(message, self._opening.request.workers, self._pinned)
            self._number = 0
            result = Preparation(request=self._opening.request, statistics=await self._pass_stages(call, secrets))
            await self._exchange(call, "result", result.model_dump_json().encode())
            self.names = tuple(map(escape_line, message.names))
            return result

    def _read_stored(self, content: bytes) -> Preparation:
        try:
            result = Preparation.model_validate_json(content)
        except ValidationError as error:
            raise RunError("the server has sent prepared columns that can't be read") from error
        if self._opening.request.describe_difference(result.request):
            raise RunError("the server has sent the result of another call of `prepare_columns`")
        return result

    async def _pass_stages(self, call: Any, secrets: _Secrets) -> Statistics:
        stages = self._begin(secrets.tickets)
        await self._exchange(call, "ready", b"")  # nobody pays or sends a term until all have passed their checks
        total: Any = None
        while True:
            try:
                term = stages.send(total)
            except StopIteration as end:
                result: Statistics = end.value
                return result
            if isinstance(term, Categories):
                key = await self._agree_on_key(call, secrets)
                table = category_table.write_table(term.counts, term.most, key)
                content = await self._exchange(call, "categories", secrets.mask(table, self._number))
                total = category_table.read_frequent(content, key)
                continue
            content = await self._exchange(call, "sum", secrets.mask(term, self._number))
            if len(content) != term.nbytes:
                raise MalformedMessage("a sum of another length")
            total = np.frombuffer(content, dtype="<i8")

    async def _agree_on_key(self, call: Any, secrets: _Secrets) -> bytes:
        """Return a key that all parties have, and the server lacks."""
        own = group_masks.seal_to_all(os.urandom(KEY_BYTES), secrets.letters)
        content = await self._exchange(call, "secret", own)
        sealed = [content[start : start + len(own)] for start in range(0, len(content), len(own))]
        # Without its own secret, the key could be one that the server has chosen.
        if own not in sealed:
            raise RunError("the server has not passed on this party's secret, so this party sends no categories")
        return group_masks.agree_on_key(secrets.unsealer, secrets.letters, sealed)

    async def _exchange(self, call: Any, stage: Stage, content: bytes) -> bytes:
        await call.write(frame(Part(stage=stage, number=self._number), content))
        self._number += 1
        return bytes((await self._read(call, (Part,)))[1])

    async def _read(self, call: Any, expected: tuple[type[MessageHeader], ...]) -> tuple[MessageHeader, memoryview]:
        """Return the server's next message that is no heartbeat, or raise if it ends the stream."""
        while True:
            message, content = await read_message(call, (*expected, Awaiting, Rejected, protocol.Refusal), _SILENCE)
            raise_if_refused(message, self._identity.name)
            self._was_answered = True
            self._last_contact = time.monotonic()
            if not isinstance(message, Awaiting):
                return message, content
            if message.names and self._last_contact > self._notice_due:
                self._notice_due = self._last_contact + _REMINDER
                come = escape_line(", ".join(message.names))
                self._log(f"`prepare_columns` waits for all {self._opening.request.workers} parties; so far: {come}")

    def _was_welcomed(self) -> bool:
        return self._was_answered

    def _choose_retry_limits(self, give_up: float | None) -> RetryLimits:
        hint = "start the server by `quorate federation serve`, or give a larger `timeout`"
        return RetryLimits(give_up, self._settings.reconnect_most, hint)
