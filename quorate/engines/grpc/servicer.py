"""Serves the clients' gRPC streams on a federation's server: admits clients, and handles their messages.

Everything here runs on the event loop.
"""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from itertools import chain
from typing import Any

from quorate.core.errors import QuorateError
from quorate.core.log import Problem
from quorate.engines.grpc.admission import (
    client_facts,
    correct_rules,
    differing_code_files,
    recipe_problem,
)
from quorate.engines.grpc.data_comparison import request_comparison
from quorate.engines.grpc.listener import Serve, listening
from quorate.engines.grpc.protocol import (
    FROM_CLIENTS,
    NO_REQUEST,
    Failed,
    Heartbeat,
    Hello,
    Note,
    OtherProtocol,
    Piece,
    Ready,
    Refusal,
    ReplyHeader,
    RequestState,
    Welcome,
)
from quorate.engines.grpc.server_storage import PartialReply, stored_reply
from quorate.engines.grpc.sessions import ClientSession, ClientSessions, PendingRequest, SessionRules
from quorate.engines.grpc.stream import ClientStream, StreamClosed
from quorate.network.background import describe, start_task
from quorate.network.frames import MalformedMessage, unframe
from quorate.network.identity.credentials import AccessDenied, ServerIdentity
from quorate.network.serialization import byte_ranges, describe_mismatch

_NOT_NEEDED = "the server does not need it any more"


class Servicer:
    """Serves the gRPC streams of all clients.

    Args:
        identity: the server's certificate, and the clients that it knows.
    """

    def __init__(self, sessions: ClientSessions, identity: ServerIdentity, rules: SessionRules) -> None:
        self._sessions = sessions
        self._identity = identity
        self._rules = rules

    async def serve(self, _: object, context: Any) -> None:
        """Serve one stream; gRPC calls this."""
        session: ClientSession | None = None

        def count_sent_bytes(sent: int) -> None:
            """Add sent bytes to the client's download counter, once the stream has a session."""
            if session is not None:
                session.bytes_down += sent

        stream = ClientStream(context, count_sent_bytes)
        writer = start_task(stream.write(), "stream writer", self._rules.log)
        try:
            session = await self._admit(context, stream)
            while session is not None:
                data = await stream.receive()
                if data is None:
                    break
                await self._dispatch_message(session, stream, data)
        except MalformedMessage as error:
            if session is not None and session.stream is stream:
                self._sessions.record_violation(session, error.problem)
            stream.close(Refusal(why=error.problem, final=False))
        except StreamClosed:
            pass
        finally:
            if session is not None:
                self._sessions.peers.disconnect(session.number, stream)
            if session is not None and session.stream is stream:
                session.stream = None
                session.disconnected_at = time.monotonic()
                session.working_on = None
                session.stop_receiving()
                self._sessions.changed.set()
            await stream.finish(writer)

    async def _admit(self, context: Any, stream: ClientStream) -> ClientSession | None:
        """Run the handshake with a client that has opened a stream; return its session, or None if it is rejected."""
        (pem,) = context.auth_context().get("x509_pem_cert", [b""])
        client = self._authenticate(pem, stream)
        if client is None:
            return None
        number, name = client
        hello = await self._receive_hello(number, name, stream)
        if hello is None:
            return None
        data = await request_comparison(stream, hello, self._rules)
        if data is None:
            return None
        if data.ends:
            self._refuse(number, name, stream, data.why)
            return None
        rules = self._rules
        stream.send(
            Welcome(
                run=rules.run,
                federation=self._identity.federation,
                name=name,
                number=number,
                size=len(self._sessions.clients),
                chunk=rules.settings.chunk,
            )
        )
        ready = await stream.expect(Ready, self._rules.settings.stall)
        if not isinstance(ready, Ready):
            return None
        async with self._sessions.clients[number].storing:
            pass  # wait until a reply from its previous connection is stored
        if self._authenticate(pem, stream) is None:  # another one has got its number meanwhile
            return None
        session = self._sessions.clients[number]
        _attach_stream(session, stream, name, hello)
        if data.why:
            self._sessions.report_problem(session, "may have other data than the server", data.why)
        self._warn_about_code_differences(session, stream, hello)
        self._sessions.peers.connect(number, stream, hello.facts, context.peer(), pem)
        self._resume(session, stream, ready)
        self._sessions.changed.set()
        return session

    async def _receive_hello(self, number: int, name: str, stream: ClientStream) -> Hello | None:
        """Return a client's first message; reject the client and return None if it can't take part in this run."""
        try:
            hello = await stream.expect_hello(self._rules.settings.stall)
        except OtherProtocol as error:
            self._refuse(number, name, stream, error.problem)
            return None
        except MalformedMessage as error:
            if number < len(self._sessions.clients):
                self._sessions.record_violation(self._sessions.clients[number], error.problem, close=False)
            raise
        if hello is None:
            self._refuse(number, name, stream, "it has not sent `hello`")
            return None
        correction = correct_rules(hello, self._rules.release)
        if correction is not None:
            stream.send(correction)
            return None
        problem = self._admission_problem(number, name, hello)
        if problem is not None:
            self._refuse(number, name, stream, problem)
            return None
        return hello

    def _refuse(self, number: int, name: str, stream: ClientStream, problem: str) -> None:
        """Reject a client that can't take part: log the problem, and close its stream with a final refusal."""
        clients = self._sessions.clients
        if number < len(clients) and clients[number].stream is None:
            session = clients[number]
            session.name = name
            session.refused = problem
            self._sessions.report_problem(session, "was rejected", problem)
        else:
            self._rules.log(Problem(f"client {number} `{name}` was rejected: {problem}"))
        stream.close(Refusal(why=problem, final=True))

    def _authenticate(self, pem: bytes, stream: ClientStream) -> tuple[int, str] | None:
        """Return the number and name of a certificate's client; None if it is rejected."""
        try:
            return self._identity.authenticate_client(pem)
        except AccessDenied as error:
            self._rules.log(Problem(f"a connection was rejected: {error.problem}"))
            stream.close(Refusal(why=error.problem, final=True))
        except (QuorateError, OSError) as error:  # the file may be repaired, so the client tries again
            self._rules.log(Problem(f"a connection can't be accepted now: {describe(error)}"))
            stream.close(Refusal(why="it can't read its list of clients", final=False))
        return None

    def _admission_problem(self, number: int, name: str, hello: Hello) -> str | None:
        """Return why a client can't take part in this run; None if it can."""
        size = len(self._sessions.clients)
        if number >= size:
            return f"the recipe has {size} clients, numbers 0 to {size - 1}, but `{name}` has number {number}"
        session = self._sessions.clients[number]
        if session.excluded is not None:
            return f"`{name}` is excluded from this run: {session.excluded}"[:500]
        if session.violations >= self._rules.settings.max_protocol_violations:
            return f"`{name}` is excluded from this run after {session.violations} protocol violations"
        return recipe_problem(hello, self._rules.fingerprints)

    def _warn_about_code_differences(self, session: ClientSession, stream: ClientStream, hello: Hello) -> None:
        """Warn if a client's task code differs from the server's. This is no error, since it may be deliberate."""
        for name in differing_code_files(hello, self._rules.fingerprints):
            self._sessions.report_problem(session, "trains with different code", f"its `{name}` is not the server's")
            why = (
                f"`{name}` differs between this client and the server; use the same version, unless it differs on"
                " purpose"
            )
            stream.send(Note(text=why[:500]))

    def _resume(self, session: ClientSession, stream: ClientStream, ready: Ready) -> None:
        """Reconcile a reconnected client.

        Its earlier request is settled or reopened, and a pending request that it lacks is sent again.
        """
        session.working_on = None
        stream.cached = set(ready.held)
        request = session.request
        if ready.busy is not None and ready.busy == session.last_accepted:
            stream.send(RequestState(id=ready.busy, state="accepted"))
        elif ready.busy is not None and request is not None and request.id == ready.busy:
            session.working_on = ready.busy
            part = self._sessions.partial_path(session.number, request.id)
            start = 0
            if part.exists():
                start = part.stat().st_size
            stream.send(RequestState(id=request.id, state="open", start=start))
        elif ready.busy is not None:
            session.settled.append(ready.busy)
            stream.send(RequestState(id=ready.busy, state="dropped", why=_NOT_NEEDED))
        if request is not None and not request.replied and request.id != ready.busy:
            if request.broadcast is None:
                self._sessions.fail_request(session, "it has lost the request while the server was down")
            else:  # the new process computes a new reply, so discard any part of the old one
                self._sessions.partial_path(session.number, request.id).unlink(missing_ok=True)
                session.working_on = request.id
                self._sessions.peers.send(request.broadcast, {session.number: stream})

    async def _dispatch_message(self, session: ClientSession, stream: ClientStream, data: bytes) -> None:
        """Process a client's message; a reply is passed to the program when it is complete and on the disk."""
        peers = self._sessions.peers
        header, content = unframe(data, (*FROM_CLIENTS[2:], *peers.allowed_messages(session.number)))
        session.last_seen = time.monotonic()
        session.bytes_up += len(content)
        if isinstance(header, ReplyHeader):
            self._begin_reply(session, stream, header)
        elif isinstance(header, Piece):
            await _write_piece(session, header, content, session.last_seen)
        elif isinstance(header, Heartbeat):
            session.interval = header.interval
        elif isinstance(header, Failed):
            self._handle_failed(session, header)
        elif isinstance(header, peers.allowed_messages(session.number)):
            session.bytes_from_peers += peers.handle(session.number, header, self._identity.ca)
        reply = session.reply
        if session.stream is stream and reply is not None and reply.complete:
            session.reply = None
            path = self._sessions.reply_path(session.number, reply.header.id)
            async with session.storing:
                await reply.finish(path)
                self._sessions.deliver_reply(session, stored_reply(session.registration, reply.header, path))

    def _handle_failed(self, session: ClientSession, header: Failed) -> None:
        """Process a `Failed` message, whose id marks it as the client's exit or a request's error."""
        request = session.request
        if header.id == NO_REQUEST:
            self._sessions.report_problem(session, "has ended", header.why)
            session.ended = True
            self._sessions.fail_request(session, f"it has ended: {header.why}")
        elif request is not None and request.id == header.id:
            self._sessions.report_problem(session, f"failed in round {request.round + 1}", header.why)
            self._sessions.fail_request(session, f"it failed: {header.why}", sent_nothing=session.reply is None)

    def _find_reply_problem(self, header: ReplyHeader, request: PendingRequest) -> str | None:
        """Return why the header of a reply does not fit its request; None if it does."""
        limits = self._rules.limits(request.kind)
        problem = describe_mismatch(header.tensors, limits, complete=request.kind == "train")
        if problem is not None:
            return problem
        if header.round != request.round or header.what != request.kind:
            return f"it is for round {header.round + 1}, not {request.round + 1}"
        _, size = byte_ranges(header.tensors)
        if header.bytes != size:
            return f"its tensors have {size} bytes, not {header.bytes}"
        return None

    def _begin_reply(self, session: ClientSession, stream: ClientStream, header: ReplyHeader) -> None:
        """Begin to receive a reply, if it belongs to the pending request and declares valid tensors."""
        request = session.request
        if header.id == session.last_accepted:
            stream.send(RequestState(id=header.id, state="accepted"))
        elif request is None or request.id != header.id:
            if header.id not in session.settled:
                raise MalformedMessage("a reply that was not requested")
            stream.send(RequestState(id=header.id, state="dropped", why=_NOT_NEEDED))
        elif not request.replied:
            problem = self._find_reply_problem(header, request)
            if problem is not None:
                raise MalformedMessage(f"an invalid reply: {problem}")
            session.stop_receiving()
            part = self._sessions.partial_path(session.number, header.id)
            session.reply = PartialReply(header, part, time.monotonic())


def _attach_stream(session: ClientSession, stream: ClientStream, name: str, hello: Hello) -> None:
    """Make a stream the connection of an admitted client, and close its previous one."""
    if session.stream is not None:
        session.stream.close(Refusal(why="another process has connected with the same certificate", final=True))
        session.stop_receiving()
    session.name = name
    session.facts = client_facts(hello)
    session.stream = stream
    session.last_seen = time.monotonic()
    session.interval = None
    session.ended = False
    session.refused = ""
    session.connections += 1


async def _write_piece(session: ClientSession, header: Piece, content: memoryview, now: float) -> None:
    """Append bytes to the reply that is being received; ignore those of a reply that is complete or settled."""
    if session.reply is not None and session.reply.header.id == header.id:
        await session.reply.write(header.offset, content, now)
        return
    request = session.request
    is_complete = request is not None and request.replied and request.id == header.id
    if not is_complete and header.id not in session.settled:
        raise MalformedMessage("bytes of a reply that was not requested")


@asynccontextmanager
async def grpc_server(
    sessions: ClientSessions,
    identity: ServerIdentity,
    rules: SessionRules,
    address: str,
    streams: Mapping[str, Serve] | None = None,
) -> AsyncIterator[int]:
    """Serve clients at HOST:PORT while the context lasts, and yield the port; port 0 takes a free one.

    Args:
        streams: handlers for the streams of participants other than clients, by method name.

    Raises:
        RunError: if the server can't listen at the address.
    """
    serve = Servicer(sessions, identity, rules).serve
    answer = rules.answer
    reply = None if answer is None else (lambda number, question: answer)
    async with (
        sessions.peers.publishing_blocklist(lambda: _excluded_certificates(sessions, identity)),
        listening(
            serve, len(sessions.clients), identity, rules.settings, address, reply, streams, log=rules.log
        ) as port,
    ):
        yield port


def _excluded_certificates(sessions: ClientSessions, identity: ServerIdentity) -> list[str]:
    """Return the SHA-256 of the certificates of clients that are revoked, or excluded from the run."""
    excluded = {session.number for session in sessions.clients if sessions.is_excluded(session)}
    clients = enumerate(identity.registry.clients)
    own = [client.fingerprints for number, client in clients if client.state == "revoked" or number in excluded]
    return [*sessions.also_refused(), *chain.from_iterable(own)]
