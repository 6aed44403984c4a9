"""The server's end of its workers' streams: who may take part, and who is connected. It runs on the event loop."""

from __future__ import annotations

import asyncio
import math
import secrets
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import grpc

from quorate.core.errors import QuorateError
from quorate.core.log import Problem
from quorate.core.terminal import escape_line
from quorate.core.version import VERSION
from quorate.engines.grpc import protocol
from quorate.engines.grpc.control_plane import ClientStatus
from quorate.engines.grpc.questions import Answer, Question
from quorate.engines.grpc.sessions import sleep_and_measure_stall
from quorate.loops.federation.greeting import NO_RECIPES, find_greeting_problem, make_refusal
from quorate.loops.federation.preparation.messages import Preparing
from quorate.loops.federation.preparation.server import Preparations
from quorate.loops.federation.server.enrolment import Enroller
from quorate.loops.federation.server.guarded import find_role_problem
from quorate.loops.federation.server.run_identity import RunIdentity
from quorate.loops.federation.session import Session
from quorate.loops.federation.setup import Setup, to_worker
from quorate.loops.federation.wire import (
    TIMEOUTS,
    Admitted,
    Alive,
    Enrolled,
    Enrolment,
    Head,
    Joining,
    Piece,
    Position,
    Rejected,
    Released,
    RunClaim,
    Stopping,
)
from quorate.network.background import describe
from quorate.network.frames import MalformedMessage, MessageHeader, frame, unframe
from quorate.network.identity.credentials import AccessDenied, ServerIdentity
from quorate.network.identity.shared_secrets import find_secret, is_unlisted_member
from quorate.programs.rounds.messages import Arrival, Header, Hello, Packet

_MOST_ENTRIES = 1 << 31  # of a model
_MOST_EVENTS = 256  # of a connection that wait to be handled; further ones stay in the network
_TICK = 0.5  # seconds between two checks for silent workers
_SAME_SETUP = (
    "use the same model and arguments on all workers. The first one to join has set the run's: if those are wrong, or"
    " for a new run, start the server with another --out; for more steps, with --steps"
)
_REPLICAS = "for replicas, create a shared secret: quorate federation invite FOLDER NAME --members 20"
_CONTEST_SECONDS = 300.0
_RESUME_SECONDS = 30.0  # for which a broken transfer waits for its worker


@dataclass
class Peer:
    """What the server knows of an invitation, whichever process uses it; see `ClientStatus`.

    Args:
        problem_round: Its rounds at its last fault.
        evicted: When one of its processes was last disconnected for another one.
    """

    number: int
    name: str
    connection: Connection | None = None
    last_seen: float | None = None
    rounds: int = 0
    bytes_up: int = 0
    bytes_down: int = 0
    violations: int = 0
    problem: str = ""
    is_refused: bool = False
    is_stalled: bool = False
    has_cheated: bool = False
    problem_round: int = 0
    evicted: float = -math.inf


@dataclass
class Traffic:
    """The bytes from and to all workers."""

    up: int = 0
    down: int = 0


@dataclass(eq=False)
class Connection:
    """The session of an admitted worker. It ends with its stream, unless that breaks within a large transfer.

    Args:
        claim: That with which it is to connect again.
        difference: How its optimizers and its model differ from the run's.
        events: The number of its events that wait to be handled.
        closed: Gets the last message for the worker, or None, when the server ends the session.
        stream: Is cancelled to end the present stream, which holds `lock`.
    """

    peer: Peer
    setup: Setup
    session: Session
    process: int
    claim: RunClaim
    difference: str
    differs_only_in_rates: bool = False
    events: int = 0
    closed: asyncio.Future[MessageHeader | None] = field(default_factory=asyncio.Future)
    stream: asyncio.Future[None] | None = None
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    def send(self, packet: Packet) -> None:
        """Queue a packet, unless the session has ended."""
        if not self.closed.done():
            self.session.put(packet)

    def close(self, last: Rejected | Released | Stopping | None = None) -> None:
        """End the session."""
        if not self.closed.done():
            self.closed.set_result(last)


class Event(NamedTuple):
    """What has happened on a connection: a hello, the header of a packet, a whole packet, or None at its end."""

    connection: Connection
    content: Hello | Header | Arrival | None


class Connections:
    """Serves the streams, and queues their events.

    Args:
        setup: That of a stored run; None: the first worker's.
    """

    def __init__(
        self,
        identity: ServerIdentity,
        run: RunIdentity,
        setup: Setup | None,
        preparations: Preparations,
        log: Callable[[str], None],
    ) -> None:
        self._preparations = preparations
        self._run = run
        self._identity = identity
        self._log = log
        self.setup = setup
        self.peers: dict[int, Peer] = {}
        self.events: deque[Event] = deque()
        self.changed = asyncio.Event()
        self.traffic = Traffic()
        self._streams: set[asyncio.Task[Any]] = set()
        self._enroller = Enroller(identity, self._list_contacts, log)

    @property
    def is_empty(self) -> bool:
        """Whether no worker is connected."""
        return not any(each.connection for each in self.peers.values())

    async def serve(self, _: object, context: Any) -> None:
        """Serve one stream; gRPC calls this."""
        task = asyncio.current_task()
        assert task is not None
        self._streams.add(task)
        task.add_done_callback(self._streams.discard)
        with suppress(grpc.RpcError, grpc.aio.BaseError, asyncio.InvalidStateError, TimeoutError):
            last = await self._serve(context)
            if last is not None:
                async with asyncio.timeout(1):
                    await context.write(frame(last))

    def refuse_question(self, number: int, question: Question) -> Answer:
        """Answer the question with which the client of a recipe begins."""
        self._note_refusal(self._find_peer(number), NO_RECIPES)
        return Answer(state="refused", why=NO_RECIPES)

    def count_violation(self, peer: Peer, problem: str) -> None:
        """Count an invalid message, and exclude the worker after too many."""
        peer.violations += 1
        peer.problem = f"it has sent {problem}"[:500]
        text = f"client {peer.number} `{peer.name}` has sent {problem}"
        if self._is_excluded(peer):
            text += f"; it is excluded after {peer.violations} protocol violations"
            if peer.connection is not None:
                peer.connection.close(Rejected(why=text[:2000], is_final=True))
        self._log(Problem(text))

    def disconnect_revoked(self) -> None:
        """End the streams of workers whose invitation is revoked."""
        clients = self._identity.registry.clients
        for peer in self.peers.values():
            if peer.connection is not None and clients[peer.number].state == "revoked":
                peer.connection.close(Rejected(why=f"client `{peer.name}` ({peer.number}) is revoked", is_final=True))

    def announce_stop(self) -> None:
        """Tell the workers that their run is stopped, so that they never take it to another server."""
        for peer in self.peers.values():
            if peer.connection is not None:
                peer.connection.close(Stopping())

    async def wait_for_streams(self) -> None:
        """Give the last messages a moment to leave."""
        if self._streams and all(
            each.connection is None or each.connection.closed.done() for each in self.peers.values()
        ):
            await asyncio.wait(self._streams, timeout=2)

    async def disconnect_silent(self) -> None:
        """End the streams of workers whose process is frozen or cut off, until this is cancelled."""
        while True:
            suspended = await sleep_and_measure_stall(_TICK)
            for peer in self.peers.values():
                if peer.connection is not None and peer.last_seen is not None:
                    peer.last_seen += suspended
                    self._disconnect_if_silent(peer.connection, peer.last_seen)

    def describe(self) -> tuple[ClientStatus, ...]:
        """Return the status of all invited workers, without their measurements."""
        now = time.monotonic()
        found = []
        for number in range(len(self._identity.registry.clients)):
            peer = self._find_peer(number)
            seen = None if peer.last_seen is None else now - peer.last_seen
            traffic = (peer.rounds, peer.bytes_up, peer.bytes_down, peer.violations)
            problems = [peer.problem]
            if peer.connection is not None and peer.connection.difference:
                problems.append(f"it {peer.connection.difference}"[:500])
            problem = "; ".join(filter(None, problems))
            found.append(ClientStatus(number, peer.name, self._describe_state(peer), seen, *traffic, problem))
        return tuple(found)

    def _describe_state(self, peer: Peer) -> str:
        if self._is_excluded(peer) or peer.has_cheated:
            return "shut out"
        if peer.connection is not None and peer.is_stalled:
            return "stalled"
        if peer.connection is not None and peer.connection.stream is not None:
            return "asked" if peer.connection.session.reader.header is None else "sending"
        if peer.is_refused:
            return "refused"
        return "never seen" if peer.last_seen is None else "away"

    def _is_excluded(self, peer: Peer) -> bool:
        return peer.violations >= TIMEOUTS.max_protocol_violations

    def _find_peer(self, number: int) -> Peer:
        """Return the record of an invitation, which may be newer than this server."""
        name = self._identity.registry.clients[number].name
        if number not in self.peers or (self.peers[number].name != name and self.peers[number].connection is None):
            self.peers[number] = Peer(number, name)
        return self.peers[number]

    def _disconnect_if_silent(self, connection: Connection, last_seen: float) -> None:
        most = connection.session.patience
        if connection.stream is None:
            most = _RESUME_SECONDS
        elif connection.session.has_large_transfer:  # the worker must notice the break, and return
            most = max(most, TIMEOUTS.stall) + _RESUME_SECONDS
        if time.monotonic() - last_seen > most and not connection.closed.done():
            why = f"nothing has arrived from it for {most:.0f} seconds"
            self._log(Problem(f"client {connection.peer.number} `{connection.peer.name}` is disconnected: {why}"))
            connection.close(Rejected(why=f"this client was disconnected: {why}", is_final=False))

    async def _serve(self, context: Any) -> MessageHeader | None:
        """Admit a worker and pass on its packets; return the last message for it, if there is one."""
        (pem,) = context.auth_context().get("x509_pem_cert", [b""])
        try:
            number, _ = self._identity.authenticate_client(pem)
        except AccessDenied as error:
            return await self._serve_unlisted(pem, context, error.problem)
        except (QuorateError, OSError) as error:  # the file may be repaired, so the worker tries again
            self._log(Problem(f"a connection can't be accepted now: {describe(error)}"))
            return protocol.Refusal(why="it can't read its list of clients", final=False)
        peer = self._find_peer(number)
        try:
            greeting = await _read_first(context, protocol.Greeting)
            problem = find_greeting_problem(greeting)
            if problem is not None:
                self._note_refusal(peer, problem)
                return make_refusal(greeting, problem)
            joining = await _read_first(context, Joining, Preparing)
            if isinstance(joining, Preparing):
                return await self._preparations.serve(peer.name, joining, context)
            hello = joining.hello
            rejected = self._run.judge(joining.run, hello.training, hello.patience, _has_successor(peer, joining))
            if rejected is None and self.setup is None:
                rejected = self._preparations.judge(joining)
            if rejected is not None:
                self._note_refusal(peer, rejected.why)
                return rejected
            if joining.number not in (None, number):  # it has missed the news of its place
                return Enrolled(number=number, name=peer.name, certificate=pem.decode())
            if joining.hello.auditor and self.setup is None:
                return Rejected(why="the auditor can join after the first worker", is_final=False)
            problem = self._find_problem(peer, joining)
            if problem is not None:
                self._note_refusal(peer, problem)
                return Rejected(why=problem[:500], hint=_SAME_SETUP, is_final=True)
            if _is_contested(peer, joining.hello):
                return Rejected(why=f"another process is training with this invitation; {_REPLICAS}", is_final=False)
            return await self._stay_connected(peer, joining, context)
        except MalformedMessage as error:
            self.count_violation(peer, error.problem)
            return Rejected(why=f"it has sent {error.problem}"[:500], is_final=self._is_excluded(peer))

    async def _serve_unlisted(self, pem: bytes, context: Any, why: str) -> MessageHeader:
        """Answer a certificate that is no client's; `why` is its refusal, unless a shared secret gives it a place."""
        is_secret = find_secret(self._identity.registry, pem) is not None
        is_stranger = not is_secret and not is_unlisted_member(self._identity.registry, pem)
        if is_stranger:
            self._log(Problem(f"a connection was rejected: {why}"))
        try:
            greeting = await _read_first(context, protocol.Greeting)
            if is_stranger:
                return make_refusal(greeting, why)
            problem = find_greeting_problem(greeting)
            if problem is not None:
                self._enroller.log_refusal(f"a worker with a shared secret was refused: {escape_line(problem)}")
                return make_refusal(greeting, problem)
            if is_secret:
                return await self._enroller.enrol(pem, await _read_first(context, Enrolment))
            return await self._restore(pem, await _read_first(context, Joining), why)
        except MalformedMessage as error:
            return Rejected(why=f"it has sent {error.problem}"[:500], is_final=True)

    async def _restore(self, pem: bytes, joining: Joining, why: str) -> MessageHeader:
        """Give a place to a running member of this run; `why` is the refusal for one that can't change its number."""
        if joining.number is None:
            return Rejected(why=why[:500], is_final=True)
        rejected = self._run.judge(joining.run, joining.hello.training, joining.hello.patience)
        if rejected is None:
            return await self._enroller.restore(pem)
        self._enroller.log_refusal(f"a running worker was refused: {rejected.why}")
        return rejected

    def _list_contacts(self) -> dict[int, float]:
        now = time.monotonic()
        peers = self.peers.values()
        return {each.number: now if each.connection else each.last_seen for each in peers if each.last_seen is not None}

    def _note_refusal(self, peer: Peer, why: str) -> None:
        why = "".join(sign if sign.isprintable() else " " for sign in why[:500])
        if why != peer.problem:
            self._log(Problem(f"client {peer.number} `{peer.name}` was refused: {why}"))
        peer.problem = why
        peer.is_refused = True

    def _find_problem(self, peer: Peer, joining: Joining) -> str | None:
        """Return why a worker can't take part; adopt its setup if it is the first."""
        if self._is_excluded(peer):
            return f"it is excluded from this run after {peer.violations} protocol violations"
        try:
            setup = Setup.model_validate(joining.setup)
            problem = find_role_problem(self.setup or setup, setup, to_worker(peer.number), peer.name, joining.hello)
            if self.setup is not None or problem is not None:
                return problem
            setup.settings.require_valid()
        except ValueError:
            return f"it is no training loop of this server's version of quorate, {VERSION}"
        except QuorateError as error:
            return error.problem
        entries = setup.buffer_bytes + sum(math.prod(shape) for _, shape in setup.parameters + setup.statistics)
        if entries > _MOST_ENTRIES:
            return f"it trains {entries:,} numbers, but a server takes at most {_MOST_ENTRIES:,}"
        self.setup = setup
        return None

    async def _stay_connected(self, peer: Peer, joining: Joining, context: Any) -> MessageHeader | None:
        """Continue the worker's session on this stream if that is possible, and otherwise begin a new one."""
        connection = peer.connection
        if connection is not None and connection.session.number == joining.session:
            if connection.stream is not None:  # whose break the server has not noticed
                connection.stream.cancel()
            async with connection.lock:
                if not connection.closed.done() and connection.session.resume(joining.position):
                    return await self._carry(connection, connection.session.reader.position, context)
        connection = self._open(peer, joining)
        async with connection.lock:
            return await self._carry(connection, None, context)

    def _open(self, peer: Peer, joining: Joining) -> Connection:
        hello = joining.hello
        if peer.connection is not None:
            why = "another process has connected with the same certificate"
            if peer.connection.process != hello.process:
                peer.evicted = time.monotonic()
            peer.connection.close(Rejected(why=why, hint=_REPLICAS, is_final=True))
        own = Setup.model_validate(joining.setup)
        self.setup = (self.setup or own).complete(own)
        session = Session(secrets.randbits(52) + 1, self.setup.count_packet_bytes(), TIMEOUTS.keepalive)
        difference = self.setup.describe_tolerated(own)
        connection = Connection(peer, self.setup, session, hello.process, self._run.make_claim(joining.run), difference)
        connection.differs_only_in_rates = not self.setup.describe_tolerated(own, ignores_rates=True)
        connection.closed.add_done_callback(lambda _: self._note_end(connection))
        peer.connection = connection
        peer.problem = ""
        peer.is_refused = False
        peer.is_stalled = False
        self._add_event(connection, hello)
        return connection

    def _note_end(self, connection: Connection) -> None:
        if connection.peer.connection is connection:
            connection.peer.connection = None
        self._add_event(connection, None)

    async def _carry(self, connection: Connection, position: Position | None, context: Any) -> MessageHeader | None:
        """Pass a session's packets over a stream until either ends; return the last message for the worker."""
        admitted = Admitted(
            federation=self._identity.federation,
            run=connection.claim,
            session=connection.session.number,
            position=position,
            warning=connection.difference,
            differs_only_in_rates=connection.differs_only_in_rates,
        )
        stream = asyncio.Future[None]()
        connection.stream = stream
        connection.peer.last_seen = time.monotonic()
        writer = _Writer(context, connection, self.traffic)
        writing = asyncio.create_task(writer.run(admitted))
        reading = asyncio.create_task(self._read_packets(context, connection))
        try:
            ends: list[asyncio.Future[Any]] = [reading, writing, connection.closed, stream]
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if reading.done():
                reading.result()
            return connection.closed.result() if connection.closed.done() else None
        except MalformedMessage:
            connection.close()
            raise
        finally:
            reading.cancel()
            connection.stream = None
            if stream.cancelled() or connection.session.has_large_transfer:
                connection.peer.last_seen = time.monotonic()
            else:
                connection.close()
            await writer.stop(writing)

    async def _read_packets(self, context: Any, connection: Connection) -> None:
        peer = connection.peer
        while (data := await context.read()) is not grpc.aio.EOF:
            peer.last_seen = time.monotonic()
            peer.bytes_up += len(data)
            self.traffic.up += len(data)
            message, content = unframe(data, (Head, Piece, Alive))
            arrival = connection.session.read(message, content)
            if arrival is not None:
                self._add_event(connection, arrival)
            elif isinstance(message, Head):
                self._add_event(connection, connection.session.reader.header)
            del arrival  # it may be as large as the model
            while connection.events > _MOST_EVENTS:
                await asyncio.sleep(0.01)
                peer.last_seen = time.monotonic()

    def _add_event(self, connection: Connection, content: Hello | Header | Arrival | None) -> None:
        connection.events += 1
        self.events.append(Event(connection, content))
        self.changed.set()


class _Writer:
    """Writes a connection's packets, and can stop between two frames."""

    def __init__(self, context: Any, connection: Connection, traffic: Traffic) -> None:
        self._context = context
        self._traffic = traffic
        self._connection = connection
        self._lock = asyncio.Lock()

    async def run(self, first: MessageHeader) -> None:
        await self._write(frame(first))
        await self._connection.session.write(self._write, self._count)

    async def stop(self, task: asyncio.Task[None]) -> None:
        """End `run`. gRPC would continue a cancelled write and refuse the next one, so it gets a moment to finish."""
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(1):
                    await self._lock.acquire()
        finally:
            task.cancel()
        await asyncio.gather(task, return_exceptions=True)

    async def _write(self, data: bytes) -> None:
        async with self._lock:
            await self._context.write(data)

    def _count(self, size: int) -> None:
        self._connection.peer.bytes_down += size
        self._traffic.down += size


def _has_successor(peer: Peer, joining: Joining) -> bool:
    """Return whether another process uses a worker's own invitation; the places of a shared secret say nothing."""
    return joining.number is None and peer.connection is not None and peer.connection.process != joining.hello.process


def _is_contested(peer: Peer, hello: Hello) -> bool:
    """Return whether replicas take turns in evicting each other. A first eviction may be that of a dead process."""
    if peer.connection is None or peer.connection.process == hello.process or peer.is_stalled:
        return False
    return peer.connection.stream is not None and time.monotonic() < peer.evicted + _CONTEST_SECONDS


async def _read_first(context: Any, *kinds: type[Any]) -> Any:
    """Return one of the messages with which a stream begins."""
    async with asyncio.timeout(TIMEOUTS.stall):
        data = await context.read()
    if data is grpc.aio.EOF:
        raise TimeoutError
    return unframe(data, kinds)[0]
