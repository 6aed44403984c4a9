"""A worker's connection to the server. It runs in a thread of its own, so packets travel while the loop computes."""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from math import inf
from typing import Any, NamedTuple, Protocol

import grpc

from quorate.core.errors import RunError
from quorate.core.messages import Message
from quorate.core.terminal import escape_line
from quorate.core.version import VERSION
from quorate.engines.grpc import protocol
from quorate.engines.grpc.connection import ServerUnreachable, read_message
from quorate.engines.grpc.reconnection import ReconnectingClient, RetryLimits
from quorate.loops.federation.greeting import make_greeting, raise_if_refused
from quorate.loops.federation.member.invitation import Invitation
from quorate.loops.federation.session import Session
from quorate.loops.federation.setup import Setup, to_worker
from quorate.loops.federation.spool import Spool
from quorate.loops.federation.wire import (
    TIMEOUTS,
    Admitted,
    Alive,
    Enrolled,
    Enrolment,
    Head,
    Joining,
    Piece,
    Rejected,
    Released,
    RunClaim,
    Stopping,
)
from quorate.network.channels import _choose_window, channel_options
from quorate.network.frames import MalformedMessage, MessageHeader, frame
from quorate.network.identity import x509
from quorate.network.identity.credentials import ClientIdentity
from quorate.network.relayed_stream import open_relayed_stream
from quorate.programs.rounds.messages import Arrival, Farewell, Hello, Packet, Question, State, Upload, Welcome

_POLL = 0.05  # seconds between two checks whether the loop has ended
_IDLE = 0.5  # seconds between two calls of `on_idle`
_CLOSING = 10.0  # seconds for the thread to end
_FIRST_NOTICE = 10.0  # seconds until a worker says that it waits for the run to begin
_REMINDER = 60.0
_TICK = 0.5  # seconds between two checks for a silent server


class Responder(Protocol):
    """Serves the server in the link's thread, so that no round waits for a script's step or validation."""

    def introduce(self, hello: Hello, worker: int) -> Hello:
        """Return the state with which to connect."""

    def answer(self, question: Question, request: Mapping[str, Message]) -> Packet:
        """Return a reply."""


class _Line(NamedTuple):
    """A session, with this worker's number in it."""

    session: Session
    worker: int


class _Idling(NamedTuple):
    """What the training thread calls while it waits, and the seconds between two calls."""

    call: Callable[[], None]
    seconds: float


class GrpcLink(ReconnectingClient[None]):
    """Passes the server's packets to the training thread, and its packets back; it reconnects by itself.

    Args:
        hello: This worker's state at its start.
        timeout: The seconds without a server after which to give up.
        on_idle: Called now and then while the training thread waits, in that thread.
        spool: See `Session`.
    """

    def __init__(
        self,
        invitation: Invitation,
        setup: Setup,
        hello: Hello,
        timeout: float,
        log: Callable[[str], None],
        on_idle: Callable[[], None] = lambda: None,
        responder: Responder | None = None,
        spool: Spool | None = None,
    ) -> None:
        super().__init__(invitation.identity, TIMEOUTS, log)
        self._is_shared = invitation.is_shared
        self._needs_identity = invitation.is_shared
        self.claim = None if invitation.run is None else RunClaim(name=invitation.run)
        self.difference = ""
        """How this worker differs from the others."""
        self.differs_only_in_rates = False
        self.is_connected = False
        self.interrupt: Callable[[], None] = lambda: None
        """Called before and during each wait of the training thread, which it may end by an exception."""
        self._line: _Line | None = None
        self._silence = 0.0  # the seconds since the server's last frame
        self._is_released = False
        self._unreadable = 0  # messages of the server
        self._idling = _Idling(on_idle, min(_IDLE, timeout / 4))
        self._responder = responder
        self._spool = spool
        self.log = log
        self._setup = setup
        self._hello = hello  # as of the last packet that has arrived
        self._changed = threading.Condition()
        self._arrivals: deque[tuple[Arrival, _Line]] = deque()
        self._newest: _Line | None = None
        self._welcomed: _Line | None = None
        self._welcomes: deque[_Line] = deque()
        self._error: BaseException | None = None
        self._was_admitted = False
        self._is_leaving = False
        self._is_closed = False
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread = threading.Thread(target=lambda: asyncio.run(self._run(timeout)), name="link", daemon=True)
        self._thread.start()

    # In the training thread.

    def now(self) -> float:
        """Return the time in seconds."""
        return time.monotonic()

    def wait_for_identity(self) -> ClientIdentity:
        """Return this worker's identity, for which a shared secret needs the server."""
        self._wait(lambda: not self._needs_identity)
        if self._needs_identity and self._error is not None:
            raise self._error
        return self._identity

    def _wait(self, condition: Callable[[], object]) -> None:
        """Block until a condition holds, or the connection has ended."""
        notice_due = self.now() + _FIRST_NOTICE
        while True:
            self.interrupt()
            with self._changed:
                if self._changed.wait_for(lambda: condition() or self._error, self._idling.seconds):
                    return
            self._idling.call()
            workers = self._setup.settings.workers
            if self.is_connected and self._newest is None and workers > 1 and self.now() > notice_due:
                notice_due = self.now() + _REMINDER
                self.log(
                    f"connected, and waiting for the run's model. With `workers={workers}`, a new run begins when that"
                    " many have joined; the server's log says how many are missing"
                )

    def send(self, packet: Packet) -> None:
        """Start to send a packet, on the connection whose `Welcome` the training thread has handled last."""
        self._is_leaving |= isinstance(packet.header, Farewell)
        line = self._newest if isinstance(packet.header, Upload) or self._hello.auditor else self._welcomed
        if line is not None and self._loop is not None:
            with suppress(RuntimeError):  # the link has failed, which the next `receive` reports
                self._loop.call_soon_threadsafe(line.session.put, packet)

    async def receive(self, timeout: float | None) -> Arrival | None:
        """Block for the next packet, or `timeout` seconds; raise the error that has ended the connection."""
        if timeout is None:
            self._wait(lambda: self._arrivals)
        with self._changed:
            self._changed.wait_for(lambda: self._arrivals or self._error, timeout)
            if not self._arrivals:
                if self._error is not None:
                    raise self._error
                return None
            arrival, self._newest = self._arrivals.popleft()
        if isinstance(arrival.packet.header, Welcome):
            self._welcomes.append(self._newest)
        return arrival

    def note_welcome(self) -> int:
        """Send on the connection of the oldest `Welcome` that has not been noted yet; return the worker's number."""
        self._welcomed = self._welcomes.popleft()
        return self._welcomed.worker

    def wait_for_release(self, seconds: float) -> bool:
        """Return whether the server has answered this worker's farewell in time."""
        if self.is_connected and self._welcomed is self._line:
            self._thread.join(seconds)
        return self._is_released

    def close(self) -> None:
        """Disconnect."""
        self._is_closed = True
        self._thread.join(_CLOSING)

    # On the event loop.

    async def _run(self, timeout: float) -> None:
        self._loop = asyncio.get_running_loop()
        running = asyncio.create_task(self._stay_connected(timeout))
        while not (running.done() or self._is_closed):
            await asyncio.wait([running], timeout=_POLL)
        running.cancel()
        error: BaseException = RunError("the connection to the server was closed")
        try:
            with suppress(asyncio.CancelledError):
                await running
        except Exception as failure:
            error = failure
        with self._changed:
            self._error = error
            self._changed.notify_all()

    @asynccontextmanager
    async def _open_stream(self, address: str, request: MessageHeader) -> AsyncIterator[Any]:
        options = [*channel_options(self._settings), *_choose_window(address)]
        with open_relayed_stream(self._identity, address, options, f"/{protocol.SERVICE}/{protocol.METHOD}") as call:
            await call.write(frame(make_greeting()))
            await call.write(frame(request))
            self._silence = 0.0
            async with asyncio.timeout(None) as limit:
                watching = asyncio.create_task(self._watch(limit))
                try:
                    yield call
                finally:
                    watching.cancel()

    async def _watch(self, limit: asyncio.Timeout) -> None:
        """End a stream on which nothing arrives. Ticks are counted, so a pause of this process is no silence."""
        while self._silence < self._find_patience():
            await asyncio.sleep(_TICK)
            self._silence += _TICK
        limit.reschedule(0)

    def _find_patience(self) -> float:
        if self._line is None or not self.is_connected:
            return 2 * self._settings.stall  # which covers the start of a process on a busy machine
        return self._line.session.patience + self._settings.keepalive

    async def _enrol(self, address: str) -> None:
        """Exchange the shared secret for an identity, whose key never leaves this process."""
        pair = x509.request()
        request = Enrolment(request=pair.certificate.decode(), host=socket.gethostname()[:255])
        async with self._open_stream(address, request) as call:
            own, _ = await self._read(call, (Enrolled,))
        assert isinstance(own, Enrolled)
        self._take_identity(pair.key, own)

    def _take_identity(self, key: bytes, own: Enrolled) -> None:
        secret = self._identity
        with self._changed:
            self._identity = ClientIdentity(
                key, own.certificate.encode(), secret.ca, own.name, own.number, secret.addresses, secret.federation
            )
            self._needs_identity = False
            self._changed.notify_all()

    async def _connect(self, address: str) -> None:
        try:
            await self._join(address)
        except MalformedMessage as error:
            self._count_unreadable(error)
            raise

    def _count_unreadable(self, error: MalformedMessage) -> None:
        """Give up a server that keeps sending what this worker can't read; each connection would reset `timeout`."""
        self._unreadable += 1
        if self._unreadable >= self._settings.max_protocol_violations:
            raise RunError(
                f"this worker can't read the server's messages: it has sent {escape_line(error.problem)}",
                f"install the same version of quorate on both; this worker has {VERSION}",
            ) from error

    async def _join(self, address: str) -> None:
        if self._needs_identity:
            await self._enrol(address)
        for _attempt in range(2):
            async with self._open_stream(address, self._make_joining()) as call:
                answer, _ = await self._read(call, (Admitted, Enrolled) if self._is_shared else (Admitted,))
                if isinstance(answer, Admitted):
                    await self._take_part(call, self._open_line(answer))
                    return
            assert isinstance(answer, Enrolled)
            self._take_identity(self._identity.key, answer)
        raise ServerUnreachable("it has not kept this worker's place")

    def _make_joining(self) -> Joining:
        hello = self._hello
        if self._responder is not None:
            hello = self._responder.introduce(hello, to_worker(self._identity.number))
        number = self._identity.number if self._is_shared else None
        joining = Joining(setup=self._setup.model_dump(mode="json"), hello=hello, run=self.claim, number=number)
        if self._line is None:
            return joining
        session = self._line.session
        return joining.model_copy(update={"session": session.number, "position": session.reader.position})

    def _open_line(self, admitted: Admitted) -> _Line:
        """Continue the last session if the server does, and otherwise begin a new one."""
        self._was_admitted = True
        self.claim = admitted.run
        self.difference = escape_line(admitted.warning)
        self.differs_only_in_rates = admitted.differs_only_in_rates
        text = f"connected to federation `{admitted.federation}` as `{self._identity.name}`"
        if admitted.position is None:
            most_bytes = self._setup.count_packet_bytes()
            session = Session(admitted.session, most_bytes, self._settings.keepalive, self._spool)
            self._line = _Line(session, to_worker(self._identity.number))
            text += f", for the run `{escape_line(admitted.run.name)}`"
        elif self._line is None or not self._line.session.resume(admitted.position):
            self._line = None
            raise ServerUnreachable("its last session can't be continued")
        elif done := self._line.session.reader.position.bytes or admitted.position.bytes:
            text += f"; a transfer continues after {done / 1e6:.1f} MB"
        self._log(text)
        return self._line

    async def _take_part(self, call: Any, line: _Line) -> None:
        self.is_connected = True
        writing = asyncio.create_task(line.session.write(call.write))
        try:
            await self._read_packets(call, line)
        except (ServerUnreachable, grpc.RpcError):
            if not self._is_leaving:
                raise
        finally:
            self.is_connected = False
            self._last_contact = time.monotonic()
            writing.cancel()
            await asyncio.gather(writing, return_exceptions=True)

    async def _read_packets(self, call: Any, line: _Line) -> None:
        while True:
            message, content = await self._read(call, (Head, Piece, Alive, Released))
            if isinstance(message, Released):
                self._is_released = True
                return
            arrival = line.session.read(message, content)
            if arrival is None:
                continue
            header = arrival.packet.header
            if isinstance(header, Question) and self._responder is not None:
                self._silence = -inf  # nothing is read meanwhile
                reply = await asyncio.to_thread(self._responder.answer, header, arrival.packet.tensors)
                line.session.put(reply)
                self._silence = 0.0
                continue
            if isinstance(header, State):
                self._hello = self._hello.advance(header)
            with self._changed:
                self._arrivals.append((arrival, line))
                self._changed.notify_all()
            del arrival  # it may be as large as the model

    async def _read(self, call: Any, expected: tuple[type[MessageHeader], ...]) -> tuple[MessageHeader, memoryview]:
        """Return the server's next message, or raise if it ends the stream."""
        message, content = await read_message(call, (*expected, Rejected, Stopping, protocol.Refusal))
        self._silence = 0.0
        if isinstance(message, Stopping):
            self.claim = self.claim and self.claim.model_copy(update={"is_stopped": True})
            self._log("an operator has stopped the run; this worker waits for `quorate resume`, and joins no other run")
            raise ServerUnreachable("an operator has stopped it")
        raise_if_refused(message, self._identity.name)
        return message, content

    def _was_welcomed(self) -> bool:
        return self._was_admitted

    def _choose_retry_limits(self, give_up: float | None) -> RetryLimits:
        hint = "start the server, which also hands out the model of a finished run; or give a larger `timeout`"
        hint += ". One `with` is one whole run"
        return RetryLimits(give_up, self._settings.reconnect_most, hint)
