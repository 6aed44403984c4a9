"""The server's part of audits under secure aggregation: it draws masked uploads, and asks auditors about them.

An upload is drawn when it is complete, and judged before it is accepted: a forged one that is drawn enters no sum. The
server learns yes or no. It waits for an auditor that is away, and ends the run rather than skip an audit.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from typing import Protocol

import torch

from quorate.core.errors import QuorateError
from quorate.core.messages import Message
from quorate.federated import Reply, Request, Server
from quorate.federated.openings import digest_request, is_signed_upload
from quorate.federated.protected_updates import ATTEMPT
from quorate.privacy.secure_aggregation import Phase, Replies
from quorate.privacy.secure_aggregation.common.openings import record_phase

FORGED = "audited, its auditor does not confirm the upload"
"""The rejection reason for a forged upload; the server learns nothing more about the forgery."""
_DRAWN, _TRANSCRIPTS = "drawn for an audit", "transcripts for auditors"  # notes that survive a crash


class Auditors(Protocol):
    """The auditors of all clients, as an engine provides them in the attribute `auditors` of its server.

    Both methods wait for the client's auditor, and raise a `RunError` if it stays away.
    """

    def get_identity(self, client: int) -> bytes:
        """Return the public key by which its auditor knows a client."""

    def confirm(self, reply: Reply, request: Request, transcript: bytes) -> bool:
        """Return whether the client's auditor confirms an upload; see `UploadAuditor.find_forgery`."""


class UploadAudits:
    """Randomly selects masked uploads, and asks the clients' auditors to check them.

    Args:
        server: The engine's server.
        auditors: The auditors that the engine provides.
        share: The probability with which an upload is audited.
    """

    def __init__(self, server: Server, auditors: Auditors, share: float) -> None:
        """Restore the pending audits and the transcript digests from the server's durable notes."""
        self._server, self._auditors, self._share = server, auditors, share
        self.done = 0
        """The number of audits since this was set to 0."""
        self._drawn: set[int] = set(json.loads(server.noted(_DRAWN) or "[]"))  # clients whose verdict is missing
        noted = json.loads(server.noted(_TRANSCRIPTS) or "{}")
        self._transcripts = {int(client): bytes.fromhex(digest) for client, digest in noted.items()}
        self._last: tuple[Mapping[str, Message], Request, bytes] | None = None

    def observe(self, phase: Phase, replies: Replies) -> None:
        """Record the shares that clients have sent to their neighbours, which their uploads must fit."""
        if phase.kind == "shares":
            self._transcripts = record_phase(self._transcripts, phase, replies)
            digests = {client: digest.hex() for client, digest in self._transcripts.items()}
            self._server.note(_TRANSCRIPTS, json.dumps(digests))

    def find_forgery(self, reply: Reply) -> str | None:
        """Audit an upload with the probability `share`; return `FORGED` if the auditor says no, else None.

        Raises:
            RunError: if the auditor stays away.
            QuorateError: if the upload could not be audited, whether it would be drawn or not.
        """
        server, client = self._server, reply.client
        request = server.request(reply)
        if request is None:
            raise QuorateError("its request was lost when the server stopped")
        if not is_signed_upload(reply, self._digest(request), self._auditors.get_identity(client)):
            raise QuorateError("it is not signed by the key that the client's auditor knows")
        stream = server.secret().fold("audit", reply.round, client, int(request.numbers.get(ATTEMPT, 0)))
        is_drawn = float(torch.rand((), generator=stream.generator(), dtype=torch.float64)) < self._share
        if not is_drawn and client not in self._drawn:
            return None
        self._note_drawn(self._drawn | {client})  # a restarted server draws anew, which must not cancel this audit
        is_confirmed = self._auditors.confirm(reply, request, self._transcripts.get(client, b""))
        self.done += 1
        if not is_confirmed:
            return FORGED
        self._note_drawn(self._drawn - {client})
        return None

    def _note_drawn(self, clients: set[int]) -> None:
        """Durably store the clients that were selected for an audit and have not been confirmed yet."""
        self._drawn = clients
        self._server.note(_DRAWN, json.dumps(sorted(clients)))

    def _digest(self, request: Request) -> bytes:
        """Return a request's digest, caching the last one since most clients of a round share it."""
        rest = replace(request, tensors={})
        if self._last is None or self._last[0] is not request.tensors or self._last[1] != rest:
            self._last = request.tensors, rest, digest_request(request)
        return self._last[2]
