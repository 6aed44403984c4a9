"""The server's side of the preparations. It runs on the event loop, beside the streams of the workers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc
import numpy as np
from pydantic import ValidationError

from quorate.core.errors import DataError, QuorateError
from quorate.core.files import write_atomically
from quorate.core.log import Problem
from quorate.core.terminal import escape_line
from quorate.loops.columns.prepared import Preparation
from quorate.loops.columns.privacy_check import make_exact_error
from quorate.loops.columns.request import Request
from quorate.loops.federation.preparation.category_table import select_frequent
from quorate.loops.federation.preparation.messages import (
    HEARTBEAT,
    MOST_CALLS,
    Awaiting,
    Keys,
    Meeting,
    Part,
    Preparing,
    Stored,
)
from quorate.loops.federation.setup import Setup
from quorate.loops.federation.wire import Joining, Rejected
from quorate.network.frames import MessageHeader, frame, unframe

_PATIENCE = 300.0  # seconds for a party's next part
_SAME_CALL = "make the same call of `prepare_columns` at all parties"


@dataclass(eq=False)
class _Attempt:
    """The parties of one call. It ends when one of them leaves after all have come.

    Args:
        answer: Gets the frame for all parties of the present stage, or why the attempt has ended.
    """

    request: Request
    keys: dict[str, Keys] = field(default_factory=dict)
    parts: dict[str, tuple[Part, bytes]] = field(default_factory=dict)
    answer: asyncio.Future[bytes | Rejected] = field(default_factory=asyncio.Future)
    has_begun: bool = False

    def publish(self, answer: bytes | Rejected) -> None:
        if self.answer.done():
            return
        self.answer.set_result(answer)
        self.parts = {}
        if isinstance(answer, bytes):
            self.answer = asyncio.Future()


class Preparations:
    """Those of the run in the folder `where`.

    Args:
        is_training: Returns whether the run has a model or a worker, whose inputs must stay as they are.
    """

    def __init__(self, where: Path, run: str, is_training: Callable[[], bool], log: Callable[[str], None]) -> None:
        self._where = where
        self._run = run
        self._is_training = is_training
        self._log = log
        self._attempts: dict[int, _Attempt] = {}

    def _find_path(self, call: int) -> Path:
        return self._where / (f"columns-{call + 1}.json" if call else "columns.json")

    def _read_stored(self, call: int) -> Preparation | None:
        with suppress(OSError, ValidationError):
            return Preparation.model_validate_json(self._find_path(call).read_bytes())
        return None

    def judge(self, joining: Joining) -> Rejected | None:
        """Return the refusal of a run's first worker, whose `privacy` would not cover the columns; None admits it."""
        try:
            settings = Setup.model_validate(joining.setup).settings
        except (ValueError, QuorateError):  # for which it is refused anyway
            return None
        return None if settings.privacy is None else self._refuse_privacy()

    def _refuse_privacy(self) -> Rejected | None:
        """Return the refusal of a party with `privacy`, if the run has prepared columns without it."""
        stored = map(self._read_stored, range(MOST_CALLS))
        if all(each is None or each.request.privacy is not None for each in stored):
            return None
        error = make_exact_error()
        return Rejected(why=error.problem, hint=error.hint or "", is_final=True)

    async def serve(self, name: str, own: Preparing, context: Any) -> MessageHeader | None:
        """Take a party through a preparation; return the last message for it, if there is one."""
        if own.run not in (None, self._run):
            return Rejected(why=f"it belongs to the run `{own.run[:200]}`; this server holds another", is_final=False)
        while True:
            stored = self._read_stored(own.call)
            difference = "" if stored is None else stored.request.describe_difference(own.request)
            if stored is not None and not difference:
                await context.write(frame(Stored(), stored.model_dump_json().encode()))
                return None
            if own.request.privacy is not None and (refusal := self._refuse_privacy()):
                return refusal
            if self._is_training():
                if stored is None:
                    return Stored()
                hint = f"{_SAME_CALL}; for a new run, start the server with another --out"
                return Rejected(why=f"the run has prepared other columns: {difference}", hint=hint, is_final=True)
            if own.keys is not None:
                return await self._take_part(name, own, own.keys, context)
            await context.write(frame(Awaiting(names=())))
            await asyncio.sleep(HEARTBEAT / 10)

    async def _take_part(self, name: str, own: Preparing, keys: Keys, context: Any) -> MessageHeader | None:
        attempt = self._attempts.setdefault(own.call, _Attempt(own.request))
        if difference := attempt.request.describe_difference(own.request):
            self._log(Problem(escape_line(f"`{name}` was refused: {difference}")))
            return Rejected(why=difference, hint=_SAME_CALL, is_final=True)
        if attempt.has_begun or name in attempt.keys:  # whose earlier stream is about to end
            return Rejected(why="the parties are preparing their columns without this process", is_final=False)
        attempt.keys[name] = keys
        answer = attempt.answer
        self._log(f"`{name}` prepares its columns: {len(attempt.keys)} of {own.request.workers} parties have come")
        if len(attempt.keys) == own.request.workers:
            attempt.has_begun = True
            names = tuple(sorted(attempt.keys))
            attempt.publish(frame(Meeting(names=names, keys=tuple(attempt.keys[each] for each in names))))
        try:
            return await self._pass_stages(name, own.call, attempt, answer, context)
        finally:
            del attempt.keys[name]
            if attempt.has_begun:
                attempt.publish(Rejected(why=f"`{name}` has left, so the preparation begins again", is_final=False))
            if (attempt.has_begun or not attempt.keys) and self._attempts.get(own.call) is attempt:
                del self._attempts[own.call]

    async def _pass_stages(
        self, name: str, call: int, attempt: _Attempt, answer: asyncio.Future[bytes | Rejected], context: Any
    ) -> MessageHeader | None:
        while True:
            while not answer.done():
                if not attempt.has_begun and self._is_training():  # the others have returned to a new server
                    return Rejected(why="the other parties are training already", is_final=False)
                await context.write(frame(Awaiting(names=tuple(attempt.keys))))
                await asyncio.wait([answer], timeout=HEARTBEAT)
            result = answer.result()
            if isinstance(result, Rejected):
                return result
            await context.write(result)
            async with asyncio.timeout(_PATIENCE):
                data = await context.read()
            if data is grpc.aio.EOF:
                return None
            part, content = unframe(data, (Part,))
            assert isinstance(part, Part)
            answer = attempt.answer
            attempt.parts[name] = (part, bytes(content))
            if len(attempt.parts) == attempt.request.workers:
                attempt.publish(self._combine(call, attempt))

    def _combine(self, call: int, attempt: _Attempt) -> bytes | Rejected:
        """Return the answer to all parties' parts of a stage."""
        headers, contents = zip(*(attempt.parts[name] for name in sorted(attempt.parts)), strict=True)
        part: Part = headers[0]
        is_summed = part.stage in ("sum", "categories")
        different = Rejected(why="the parties' sums don't fit together", hint=_SAME_CALL, is_final=True)
        if len(set(headers)) > 1 or len(set(map(len, contents))) > 1 or (is_summed and len(contents[0]) % 8):
            return different
        if part.stage in ("ready", "secret"):
            return frame(part, *contents)
        if part.stage == "result":
            return self._store(call, attempt, part, contents[0]) if len(set(contents)) == 1 else different
        total = sum(np.frombuffer(each, dtype="<i8") for each in contents)
        assert isinstance(total, np.ndarray)
        if part.stage == "sum":
            return frame(part, total.astype("<i8").tobytes())
        try:
            frequent = select_frequent(total, attempt.request.min_count)
        except DataError as error:
            return Rejected(why=error.problem, hint=error.hint or "", is_final=True)
        if frequent is None:  # by chance, which new keys mend
            return Rejected(why="the sum of the categories can't be read", is_final=False)
        return frame(part, frequent)

    def _store(self, call: int, attempt: _Attempt, part: Part, content: bytes) -> bytes | Rejected:
        path = self._find_path(call)
        try:
            result = Preparation.model_validate_json(content)
            write_atomically(path, result.model_dump_json(indent=1).encode(), private=True)
        except (ValidationError, OSError) as error:
            self._log(Problem(f"the prepared columns can't be stored in `{path}`: {type(error).__name__}"))
            return Rejected(why="the server can't store the prepared columns", is_final=True)
        self._log(f"{len(attempt.parts)} parties have prepared the columns of {result.statistics.rows:,} rows: {path}")
        return frame(part)
