"""A worker's connection to the server. It runs in a thread of its own, so packets travel while the loop computes."""

from __future__ import annotations

import asyncio
import socket
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from typing import Any, Protocol

import grpc

from quorate.core.errors import RunError
from quorate.core.messages import Message
from quorate.core.terminal import escape_line
from quorate.engines.grpc import protocol
from quorate.engines.grpc._reconnection import ReconnectingClient, RetryLimits
from quorate.engines.grpc.connection import ServerUnreachable, read_message
from quorate.loops._federation.setup import Setup, to_worker
from quorate.loops._federation.wire import (
    CONFIGURATION,
    TIMEOUTS,
    Admitted,
    Enrolled,
    Enrolment,
    Head,
    Joining,
    PacketReader,
    Piece,
    Rejected,
    write_packets,
)
from quorate.loops._federation.worker.invitation import Invitation
from quorate.network._relayed_stream import open_relayed_stream
from quorate.network.channels import _choose_window, channel_options
from quorate.network.frames import MessageHeader, frame
from quorate.network.identity import x509
from quorate.network.identity.credentials import ClientIdentity
from quorate.programs._rounds.messages import Arrival, Farewell, Hello, Packet, Question, State, Upload, Welcome

_POLL = 0.05  # seconds between two checks whether the loop has ended
_IDLE = 5.0  # seconds between two calls of `on_idle`
_FAREWELL = 10.0  # seconds for the server to learn that this worker has the last model


class Responder(Protocol):
    """Serves the server in the link's thread, so that no round waits for a script's step or validation."""

    def introduce(self, hello: Hello, worker: int) -> Hello:
        """Return the state with which to connect."""

    def answer(self, question: Question, request: Mapping[str, Message]) -> Packet:
        """Return a reply."""


class GrpcLink(ReconnectingClient[None]):
    """Passes the server's packets to the training thread, and its packets back; it reconnects by itself.

    Args:
        hello: This worker's state at its start.
        timeout: The seconds without a server after which to give up.
        on_idle: Called now and then while the training thread waits, in that thread.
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
    ) -> None:
        super().__init__(invitation.identity, TIMEOUTS, log)
        self._needs_identity = invitation.is_shared
        self._on_idle = on_idle
        self._responder = responder
        self._idle_seconds = min(_IDLE, timeout / 4)
        self.log = log
        self._setup = setup
        self._hello = hello  # as of the last packet that has arrived
        self._changed = threading.Condition()
        self._arrivals: deque[tuple[Arrival, asyncio.Queue[Packet]]] = deque()  # each with its connection's queue
        self._newest: asyncio.Queue[Packet] | None = None
        self._welcomed: asyncio.Queue[Packet] | None = None
        self._welcomes: deque[asyncio.Queue[Packet]] = deque()
        self._error: BaseException | None = None
        self._was_admitted = False
        self._has_last_model = False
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
        while True:
            with self._changed:
                if self._changed.wait_for(lambda: condition() or self._error, self._idle_seconds):
                    return
            self._on_idle()

    def send(self, packet: Packet) -> None:
        """Start to send a packet, on the connection whose `Welcome` the training thread has handled last."""
        self._has_last_model |= isinstance(packet.header, Farewell)
        queue = self._newest if isinstance(packet.header, Upload) or self._hello.auditor else self._welcomed
        if queue is not None and self._loop is not None:
            with suppress(RuntimeError):  # the link has failed, which the next `receive` reports
                self._loop.call_soon_threadsafe(queue.put_nowait, packet)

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

    def note_welcome(self) -> None:
        """Send on the connection of the oldest `Welcome` that has not been noted yet."""
        self._welcomed = self._welcomes.popleft()

    def close(self) -> None:
        """Disconnect."""
        if self._has_last_model:
            self._thread.join(_FAREWELL)
        self._is_closed = True
        self._thread.join(_FAREWELL)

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
            await call.write(frame(protocol.Hello(protocol=protocol.PROTOCOL, configuration=CONFIGURATION, facts={})))
            await call.write(frame(request))
            yield call

    async def _enrol(self, address: str) -> None:
        """Exchange the shared secret for an identity, whose key never leaves this process."""
        pair = x509.request()
        request = Enrolment(request=pair.certificate.decode(), host=socket.gethostname()[:255])
        async with self._open_stream(address, request) as call:
            own, _ = await self._read(call, (Enrolled,))
        assert isinstance(own, Enrolled)
        secret = self._identity
        with self._changed:
            self._identity = ClientIdentity(
                pair.key, own.certificate.encode(), secret.ca, own.name, own.number, secret.addresses, secret.federation
            )
            self._needs_identity = False
            self._changed.notify_all()

    async def _connect(self, address: str) -> None:
        if self._needs_identity:
            await self._enrol(address)
        hello = self._hello
        if self._responder is not None:
            hello = self._responder.introduce(hello, to_worker(self._identity.number))
        joining = Joining(setup=self._setup.model_dump(mode="json"), hello=hello)
        async with self._open_stream(address, joining) as call:
            admitted, _ = await self._read(call, (Admitted,))
            assert isinstance(admitted, Admitted)
            self._was_admitted = True
            self._log(f"connected to federation `{admitted.federation}` as `{self._identity.name}`")
            queue: asyncio.Queue[Packet] = asyncio.Queue()
            writing = asyncio.create_task(write_packets(queue, call.write, self._settings.keepalive))
            try:
                await self._read_packets(call, queue)
            except (ServerUnreachable, grpc.RpcError):
                if not self._has_last_model:
                    raise
            finally:
                self._last_contact = time.monotonic()
                writing.cancel()
                await asyncio.gather(writing, return_exceptions=True)

    async def _read_packets(self, call: Any, queue: asyncio.Queue[Packet]) -> None:
        reader = PacketReader(self._setup.count_packet_bytes())
        while True:
            arrival = reader.add(*await self._read(call, (Head, Piece)))
            if arrival is None:
                continue
            header = arrival.packet.header
            if isinstance(header, Question) and self._responder is not None:
                queue.put_nowait(await asyncio.to_thread(self._responder.answer, header, arrival.packet.tensors))
                continue
            if isinstance(header, State):
                self._hello = self._hello.advance(header)
            with self._changed:
                self._arrivals.append((arrival, queue))
                self._changed.notify_all()
            del arrival  # it may be as large as the model

    async def _read(self, call: Any, expected: tuple[type[MessageHeader], ...]) -> tuple[MessageHeader, memoryview]:
        """Return the server's next message, or raise if it ends the stream."""
        message, content = await read_message(call, (*expected, Rejected, protocol.Refusal))
        if isinstance(message, Rejected) and message.is_final:
            why = escape_line(message.why)
            raise RunError(f"the server refuses `{self._identity.name}`: {why}", escape_line(message.hint) or None)
        if isinstance(message, protocol.Refusal) and message.final:
            raise RunError(
                f"the server refuses `{self._identity.name}`; it runs an older quorate, or serves a recipe"
                f" ({message.why})",
                "install this version of quorate there, and start `quorate federation serve` without a recipe;"
                " it continues the older one's run",
            )
        if isinstance(message, Rejected | protocol.Refusal):
            raise ServerUnreachable(escape_line(message.why))
        return message, content

    def _was_welcomed(self) -> bool:
        return self._was_admitted

    def _choose_retry_limits(self, give_up: float | None) -> RetryLimits:
        hint = "start the server, which also hands out the model of a finished run; or give a larger `timeout`"
        hint += ". One `with` is one whole run"
        return RetryLimits(give_up, self._settings.reconnect_most, hint)
