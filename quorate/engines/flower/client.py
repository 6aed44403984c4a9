"""A federation client on Flower. Flower starts a process for each message, so the client's state is on disk.

Flower does not notify a client whether its reply was accepted. So each request names the last accepted reply: if that
is the stored one, the memory after it replaces the client's memory; otherwise the stored reply has no effect.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, cast

from quorate.core import locks
from quorate.core.errors import QuorateError
from quorate.engines.flower.messages import (
    IdentityReply,
    IdentityRequest,
    TaskHeader,
    read_record,
    read_tensors,
    to_record,
    validate_tensors,
)
from quorate.engines.grpc.client_runtime import ClientRuntime, compute_reply
from quorate.engines.grpc.client_storage import ClientStore
from quorate.engines.grpc.protocol import Failed, ReplyHeader, make_hello
from quorate.federated import Request
from quorate.network.frames import MalformedMessage

_CHUNK = 1 << 20  # bytes that are hashed and written at once
_REASON = 2000  # characters of an error that are sent
_SAME_RECIPE = "start server and clients with the same recipe"


@dataclass(frozen=True)
class FlowerClient:
    """One client, for the duration of one message.

    Args:
        number: the client's number, starting at 0.
        runtime: the client's computation.
        home: folder for the client's state, with a subfolder for each Quorate run; a resumed run spans several Flower
            runs.
    """

    number: int
    runtime: ClientRuntime
    home: Path

    def identify(self, content: Any) -> Any:
        """Return the reply to an `IdentityRequest`, both as a RecordDict.

        Raises:
            MalformedMessage: if it is another message.
        """
        read_record(content, (IdentityRequest,))
        return to_record(IdentityReply(number=self.number, **dict(make_hello(self.runtime.facts))))

    def handle(self, content: Any) -> Any:
        """Return the reply to a request, or the reason of a failure, as a RecordDict.

        Raises:
            MalformedMessage: if it is no request.
        """
        message, tensors = read_record(content, (TaskHeader,))
        header = cast(TaskHeader, message)
        with _locked_store(self.home / header.run / str(self.number)) as store:
            try:
                reply = self._get_or_compute_reply(header, tensors, store)
            except QuorateError as error:
                logging.getLogger(__name__).error("%s", error)
                return to_record(Failed(id=header.id, why=self.runtime.explain(error)[:_REASON]))
            return to_record(reply, store.content.read_bytes())

    def _get_or_compute_reply(self, header: TaskHeader, tensors: bytes, store: ClientStore) -> ReplyHeader:
        """Return the stored reply to a repeated request; otherwise validate the request and compute a reply."""
        stored = store.reply()
        if stored is not None and stored.id == header.id:
            return stored
        if stored is not None and stored.id == header.last:
            store.commit_reply()
        try:
            limits = self.runtime.select_limits(header.what, header.tensors)
            validate_tensors(header.tensors, header.bytes, tensors, limits)
        except MalformedMessage as error:
            unfit = MalformedMessage(f"the server has sent {error.problem}", _SAME_RECIPE)
            raise unfit._declare_public(
                "the server's request does not fit this client's task", remedy=_SAME_RECIPE
            ) from error
        request = Request(header.round, read_tensors(header.tensors, tensors), header.numbers, header.what)
        return compute_reply(self.runtime, store, header.id, request, _CHUNK)


@contextmanager
def _locked_store(folder: Path) -> Iterator[ClientStore]:
    """Open a client's state store under an exclusive file lock."""
    store = ClientStore(folder)
    with locks.lock_file(folder / "lock"):
        yield store
