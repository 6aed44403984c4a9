"""The server's side of auditor connections: admits auditors, and sends them uploads to check."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import grpc

from quorate.core.errors import QuorateError, RunError
from quorate.core.log import Problem
from quorate.core.settings import AuditorSettings
from quorate.engines.grpc.admission import correct_rules, recipe_problem
from quorate.engines.grpc.auditor_protocol import AnnouncedTask, AuditChunk, AuditorHello, AuditRequest, Verdict
from quorate.engines.grpc.protocol import End, OtherProtocol, Refusal, Welcome, read_hello
from quorate.engines.grpc.server import FederationServer, wait_until
from quorate.engines.grpc.sessions import SessionRules
from quorate.federated import Reply, Request
from quorate.federated.protected_updates import NAME, OPENING
from quorate.network.frames import MalformedMessage, MessageHeader, frame, unframe
from quorate.network.identity.credentials import AccessDenied, ServerIdentity
from quorate.network.serialization import Blob

_LOG_SECONDS = 5.0  # after which the log says that the program waits for an auditor
_END_SECONDS = 10.0  # for connected auditors to learn that the run is finished


@dataclass
class _Audit:
    """An upload that waits for its verdict."""

    auditor: AuditorSettings
    header: AuditRequest
    contents: tuple[Blob, Blob]
    confirmed: bool | None = None


class AuditorSessions:
    """Serves the auditors' gRPC streams, and implements the `Auditors` interface for the server program.

    Args:
        server: The server whose program asks for audits.
        identity: The server's certificates, and the members that it authenticates.
        rules: The settings that the recipes of clients and auditors must match.
        auditors: The auditor of each client.
        tolerance: The tolerance in the server's recipe.
        patience: The seconds for which the program waits for an auditor that is not connected.
        settled: The task settings that were derived from the data of all clients.
    """

    def __init__(
        self,
        server: FederationServer,
        identity: ServerIdentity,
        rules: SessionRules,
        auditors: Sequence[AuditorSettings],
        tolerance: float,
        patience: float,
        settled: Mapping[str, Any],
    ) -> None:
        self._server, self._identity, self._rules, self._auditors = server, identity, rules, auditors
        self._tolerance, self._patience, self._settled = tolerance, patience, dict(settled)
        self._streams: dict[str, object] = {}  # of the auditors that are connected, by name
        self._identities: dict[int, bytes] = {}
        self._refusals: dict[str, str] = {}
        self._audit: _Audit | None = None
        self._finished = self._closed = False

    @property
    def are_connected(self) -> bool:
        """Whether all auditors are connected."""
        return all(each.name in self._streams for each in self._auditors)

    # Called by the program, in its own thread; `Auditors` documents these methods.

    def get_identity(self, client: int) -> bytes:
        """Return the public key by which a client's auditor knows the client, waiting until it is reported."""
        self._wait_for(self._auditors[client], lambda: client in self._identities)
        return self._identities[client]

    def confirm(self, reply: Reply, request: Request, transcript: bytes) -> bool:
        """Send a masked upload to its client's auditor, and block until it can return the auditor's verdict."""
        auditor, settings = self._auditors[reply.client], self._rules.settings
        upload = {name: reply.message(name) for name in (NAME, OPENING)}
        contents = Blob(request.tensors, settings.chunk), Blob(upload, settings.chunk)
        header = AuditRequest(
            client=reply.client,
            round=reply.round,
            request_numbers=dict(request.numbers),
            request_tensors=contents[0].specs,
            upload_numbers=dict(reply.numbers),
            upload_tensors=contents[1].specs,
            transcript=transcript.hex(),
        )
        audit = self._audit = _Audit(auditor, header, contents)
        self._server.on_loop(self._server.sessions.changed.set)
        until = self._server.now() + self._patience + settings.answer
        try:
            while audit.confirmed is None:
                self._wait_for(auditor, lambda: audit.confirmed is not None or auditor.name in self._streams)
                if not self._server.block_until(
                    lambda: audit.confirmed is not None or auditor.name not in self._streams, until
                ):
                    raise RunError(
                        f"auditor `{auditor.name}` has not answered within {settings.answer:g} seconds",
                        "look at its log, or raise `answer` in [federation]; `quorate resume` continues the run",
                    )
        finally:
            self._audit = None
        return audit.confirmed

    def _wait_for(self, auditor: AuditorSettings, condition: Callable[[], bool]) -> None:
        """Block until `condition` holds, which depends on the auditor being connected.

        Raises:
            RunError: if it does not hold within `patience` seconds.
        """
        server, until = self._server, self._server.now() + self._patience
        if server.block_until(condition, min(until, server.now() + _LOG_SECONDS)):
            return
        self._rules.log(f"the server waits for auditor `{auditor.name}`")
        if not server.block_until(condition, until):
            why = f"; it was rejected: {self._refusals[auditor.name]}" if auditor.name in self._refusals else ""
            raise RunError(
                f"auditor `{auditor.name}` has been away for {self._patience:g} seconds, and no audit is skipped{why}",
                "start it with `quorate federation auditor`; `quorate resume` continues the run",
            )

    # On the event loop.

    async def serve(self, _: object, context: Any) -> None:
        """Serve the stream of an auditor; gRPC calls this."""
        (pem,) = context.auth_context().get("x509_pem_cert", [b""])
        auditor: AuditorSettings | None = None
        try:
            number, auditor = self._authenticate(pem)
            if await self._admit(number, auditor, context):
                await self._forward_audits(auditor, pem, context)
        except (QuorateError, OSError) as error:
            why = error.problem if isinstance(error, QuorateError) else "the server can't read its list of clients"
            why = f"it has sent {why}" if isinstance(error, MalformedMessage) else why
            if auditor is not None:
                self._refusals[auditor.name] = why
            self._rules.log(Problem(f"an auditor was rejected: {why}"))
            await context.write(frame(Refusal(why=why, final=isinstance(error, AccessDenied | OtherProtocol))))
        except (EOFError, grpc.aio.BaseError):
            pass  # it connects again, and is asked again
        finally:
            if auditor is not None and self._streams.get(auditor.name) is context:
                del self._streams[auditor.name]
                self._server.sessions.changed.set()

    def _authenticate(self, pem: bytes) -> tuple[int, AuditorSettings]:
        """Return the number and the entry in the recipe of the auditor that has presented a certificate."""
        number, name = self._identity.authenticate_client(pem)
        auditor = next((each for each in self._auditors if each.name.casefold() == name.casefold()), None)
        if auditor is None:
            raise AccessDenied(f"`auditors` in [privacy] of the server's recipe does not name `{name}`")
        if number < len(self._auditors):
            raise AccessDenied(f"`{name}` has the number of a client, {number}: invite auditors after all clients")
        return number, auditor

    async def _admit(self, number: int, auditor: AuditorSettings, context: Any) -> bool:
        """Compare an auditor's recipe with the server's, and connect it; return False if it must first change rules."""
        rules = self._rules
        await context.write(frame(AnnouncedTask(settled=self._settled)))
        # Both are read before any answer: an auditor whose second write fails would connect again without reading it.
        first, second = await _receive(context), await _receive(context)
        hello, own = read_hello(first), _parse(second, AuditorHello)
        correction = correct_rules(hello, rules.release)
        if correction is not None:
            await context.write(frame(correction))
            return False
        problem = recipe_problem(hello, rules.fingerprints)
        if problem is None and own.tolerance != self._tolerance:
            problem = f"its recipe has `tolerance = {own.tolerance:g}`, and the server's {self._tolerance:g}"
        clients = [client for client, each in enumerate(self._auditors) if each is auditor]
        if problem is None and sorted(own.identities) != clients:
            problem = f"it does not have the keys of exactly the clients {clients}"
        if problem is not None:
            raise AccessDenied(f"`{auditor.name}`: {problem}"[:1000])
        federation, size, chunk = self._identity.federation, len(self._auditors), rules.settings.chunk
        welcome = Welcome(
            run=rules.run, federation=federation, name=auditor.name, number=number, size=size, chunk=chunk
        )
        await context.write(frame(welcome))
        self._identities |= {client: bytes.fromhex(key) for client, key in own.identities.items()}
        self._streams[auditor.name] = context
        self._refusals.pop(auditor.name, None)
        self._server.sessions.changed.set()
        rules.log(f"auditor `{auditor.name}` is connected")
        return True

    async def _forward_audits(self, auditor: AuditorSettings, pem: bytes, context: Any) -> None:
        """Send an auditor the uploads selected for audit, and record its verdicts, until the run is finished."""
        sessions = self._server.sessions

        def find_pending_audit() -> _Audit | None:
            """Return the current audit if it awaits this auditor's verdict, or None."""
            audit = self._audit
            return audit if audit is not None and audit.auditor is auditor and audit.confirmed is None else None

        def is_replaced() -> bool:
            """Return whether another stream has replaced this one, or the sessions are closed."""
            return self._streams.get(auditor.name) is not context or self._closed

        while True:
            await wait_until(
                sessions, lambda: self._finished or is_replaced() or find_pending_audit() is not None, float("inf")
            )
            if self._closed:
                return
            if self._finished or is_replaced():
                other = Refusal(why="another process has connected with the same certificate", final=True)
                await context.write(frame(End(measures={}) if self._finished else other))
                return
            if (audit := find_pending_audit()) is None:
                continue
            self._authenticate(pem)  # it may have been revoked
            await context.write(frame(audit.header))
            for content in audit.contents:
                for start in range(0, content.bytes, content.chunk):
                    await context.write(frame(AuditChunk(), *content.chunk_at(start // content.chunk)))
            verdict = _parse(await _receive(context), Verdict)
            if audit.confirmed is None:
                audit.confirmed = verdict.confirmed
            sessions.changed.set()

    def close(self) -> None:
        """End all auditor streams, which would stay open on a port shared by several runs; auditors then reconnect."""
        self._closed = True
        self._server.sessions.changed.set()

    async def end_run(self) -> None:
        """Inform the auditors that are connected that the run is finished."""
        self._finished = True
        self._server.sessions.changed.set()
        await wait_until(self._server.sessions, lambda: not self._streams, _END_SECONDS)


async def _receive(context: Any) -> bytes:
    """Return an auditor's next message; raise `EOFError` if its stream has ended."""
    data: bytes = await context.read()
    if data is grpc.aio.EOF:
        raise EOFError
    return data


def _parse[H: MessageHeader](data: bytes, expected: type[H]) -> H:
    """Return a message's header; raise `MalformedMessage` if it is of another kind, or invalid."""
    header, _ = unframe(data, (expected,))
    assert isinstance(header, expected)
    return header
