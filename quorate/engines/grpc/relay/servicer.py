"""Serves the clients' streams to the relay server, and handles admission and reconnection."""

from __future__ import annotations

import secrets
import time
from typing import Any

from quorate.core.errors import QuorateError, RunError
from quorate.core.log import Problem
from quorate.engines.grpc.admission import (
    client_facts,
    correct_rules,
    differing_code_files,
    recipe_problem,
)
from quorate.engines.grpc.data_comparison import request_comparison
from quorate.engines.grpc.protocol import KEEPALIVE, Hello, OtherProtocol, Refusal, Welcome
from quorate.engines.grpc.relay.members import Member
from quorate.engines.grpc.relay.protocol import FROM_CLIENT, Acknowledgement, Admission, Attendance
from quorate.engines.grpc.relay.server import RelayServer
from quorate.engines.grpc.sessions import SessionRules
from quorate.engines.grpc.stream import ClientStream, StreamClosed
from quorate.network.background import describe, start_task
from quorate.network.frames import MalformedMessage, unframe
from quorate.network.identity.credentials import AccessDenied, ServerIdentity


class RelayServicer:
    """Serves the gRPC streams of all clients.

    Args:
        identity: the server's certificate, and the clients that it knows.
        rules: the requirements that clients must meet.
    """

    def __init__(self, server: RelayServer, identity: ServerIdentity, rules: SessionRules) -> None:
        self._server, self._identity, self._rules = server, identity, rules
        self._process = secrets.token_hex(16)

    async def serve(self, _: object, context: Any) -> None:
        """Serve one stream; gRPC calls this."""
        member: Member | None = None
        stream = ClientStream(context, lambda sent: None)
        writer = start_task(stream.write(), "stream writer", self._rules.log)
        try:
            member = await self._admit(context, stream)
            while member is not None and (data := await stream.receive()) is not None:
                try:
                    self._receive(member, data)
                except MalformedMessage:
                    raise
                except Exception as error:  # of the recorder, for instance because the disk is full
                    problem = error if isinstance(error, RunError) else RunError(f"{type(error).__name__}: {error}")
                    self._server.fail(problem)
        except MalformedMessage as error:
            if member is not None and member.stream is stream:
                self._server.drop_client(member.number, f"it has sent {error.problem}")
            stream.close(Refusal(why=f"this client has sent {error.problem}", final=member is not None))
        except StreamClosed:
            pass
        finally:
            if member is not None and member.stream is stream:
                member.stream, member.disconnected_at = None, time.monotonic()
                member.session.disconnect()
                self._server.changed.set()
            await stream.finish(writer)

    async def _admit(self, context: Any, stream: ClientStream) -> Member | None:
        """Run the handshake with a client that has opened a stream; return its `Member`, or None if it is rejected."""
        try:
            (pem,) = context.auth_context().get("x509_pem_cert", [b""])
            number, name = self._identity.authenticate_client(pem)
        except AccessDenied as error:
            self._rules.log(Problem(f"a connection was rejected: {error.problem}"))
            stream.close(Refusal(why=error.problem, final=True))
            return None
        except (QuorateError, OSError) as error:  # the file may be repaired, so the client tries again
            self._rules.log(Problem(f"a connection can't be accepted now: {describe(error)}"))
            stream.close(Refusal(why="it can't read its list of clients", final=False))
            return None
        hello = await self._receive_hello(number, name, stream)
        if hello is None:
            return None
        data = await request_comparison(stream, hello, self._rules)
        if data is None or self._reject_if_problem(data.why if data.ends else None, number, name, stream):
            return None
        if data.why:
            self._rules.log(Problem(f"client {number} `{name}` may have other data than the server: {data.why}"))
        chunk, size = self._rules.settings.chunk, self._server.ranks.size
        run, federation = self._rules.run, self._identity.federation
        stream.send(Welcome(run=run, federation=federation, name=name, number=number, size=size, chunk=chunk))
        attendance = await stream.expect(Attendance, self._rules.settings.stall)
        if not isinstance(attendance, Attendance):
            return None
        member = self._server.members[number]
        if member.finished is not None and member.process != attendance.process and not self._server.finished:
            why = "this client's program has ended, but other clients are still running"
            stream.close(Refusal(why=why, final=False))  # it tries again until it is informed of the end
            return None
        if self._reject_if_problem(self._rejoin_problem(member, name, attendance.process), number, name, stream):
            return None
        for file in differing_code_files(hello, self._rules.fingerprints):
            self._rules.log(
                Problem(f"client {number} `{name}` trains with different code: its `{file}` is not the server's")
            )
        if member.stream is not None:
            why = "another process has connected with the same certificate"
            member.stream.close(Refusal(why=why, final=member.process != attendance.process))
        if member.process != attendance.process:
            self._server.start_session(member, attendance.process, attendance.key)
        member.name, member.facts, member.stream = name, client_facts(hello), stream
        member.last_seen, member.interval = time.monotonic(), hello.facts.get(KEEPALIVE)
        stream.send(Admission(process=self._process, received=member.session.received))
        try:
            member.session.connect(member.write, attendance.received)
        except MalformedMessage:  # the program of this process belongs to an earlier start of the server
            member.stream = None
            raise
        self._server.changed.set()
        return member

    async def _receive_hello(self, number: int, name: str, stream: ClientStream) -> Hello | None:
        """Return a client's first message; None if the client can't take part as it is."""
        try:
            hello = await stream.expect_hello(self._rules.settings.stall)
        except OtherProtocol as error:
            self._reject_if_problem(error.problem, number, name, stream)
            return None
        if hello is None:
            return None
        correction = correct_rules(hello, self._rules.release)
        if correction is not None:
            stream.send(correction)
            return None
        if self._reject_if_problem(self._admission_problem(number, name, hello), number, name, stream):
            return None
        return hello

    def _reject_if_problem(self, problem: str | None, number: int, name: str, stream: ClientStream) -> bool:
        """If there is a `problem`, log it and refuse the client's stream; return whether the client was rejected."""
        if problem is not None:
            self._rules.log(Problem(f"client {number} `{name}` was rejected: {problem}"))
            stream.close(Refusal(why=problem, final=True))
        return problem is not None

    def _admission_problem(self, number: int, name: str, hello: Hello) -> str | None:
        """Return why a client can't take part in this run; None if it can."""
        ranks = self._server.ranks
        if number >= ranks.clients:
            others = f"clients 0 to {ranks.clients - 1}{' and the server' if ranks.hosted else ''}"
            return f"the recipe has {ranks.size} workers, {others}, but `{name}` has number {number}"
        return recipe_problem(hello, self._rules.fingerprints)

    def _rejoin_problem(self, member: Member, name: str, process: str) -> str | None:
        """Return why a client's process can't rejoin, or None if it can; a client that restarted mid-run is dropped."""
        if self._server.finished:
            ended = f"the run has ended without `{name}`: {member.gone}; the other clients have the trained model"
            return ended if member.gone else None
        if not self._server.started or (member.process == process and not member.gone):
            return None
        if not member.gone and member.stream is not None:
            return f"another process is already taking part as `{name}`"
        self._server.drop_client(member.number, "its process was restarted, and has lost its state")
        return f"the run continues without `{name}`: {member.gone}"

    def _receive(self, member: Member, data: bytes) -> None:
        """Process a client's message."""
        header, content = unframe(data, FROM_CLIENT)
        member.last_seen = time.monotonic()
        member.bytes_up += len(data)
        if isinstance(header, Acknowledgement):
            member.session.acknowledge(header.received)
        else:
            member.session.count_received(len(data))
            self._server.handle(member, header, content, data)
