"""A client of a program whose ranks exchange messages: it connects, runs its rank, and reconnects.

The program runs in a thread of its own. While the connection is down, it continues until it needs a message.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any

from quorate.core.errors import QuorateError, RunError
from quorate.core.log import Problem
from quorate.core.release_rules import ReleaseRules
from quorate.core.settings import FederationSettings
from quorate.engines.grpc.connection import (
    ClientRejected,
    OtherRules,
    ServerUnreachable,
    read_message,
)
from quorate.engines.grpc.data_comparison import Compare, await_welcome
from quorate.engines.grpc.protocol import (
    KEEPALIVE,
    METHOD,
    NO_REQUEST,
    RULES,
    SERVICE,
    End,
    Failed,
    Refusal,
    Welcome,
    format_rules,
    make_hello,
)
from quorate.engines.grpc.reconnection import ReconnectingClient, RetryLimits
from quorate.engines.grpc.relay.encryption import KeyAgreement
from quorate.engines.grpc.relay.endpoint import Endpoint
from quorate.engines.grpc.relay.node import in_thread
from quorate.engines.grpc.relay.protocol import (
    FROM_SERVER,
    Acknowledgement,
    Admission,
    Attendance,
    Complaint,
    Credit,
    Departure,
    Envelope,
    Finished,
    Part,
    Restoration,
    Start,
    _Recovery,
)
from quorate.engines.grpc.relay.session import Session
from quorate.engines.grpc.stream import ClientStream
from quorate.network.background import start_task
from quorate.network.channels import channel_options, open_channel
from quorate.network.frames import MalformedMessage, MessageHeader, frame
from quorate.network.identity.credentials import ClientIdentity

_FAREWELL_SECONDS = 2.0  # for the server to receive a client's last message
_JOIN_AGAIN = "start this client again to take part in it"
_AGAIN = "when the server's run is resumed, the same command continues from the last checkpoint"


@dataclass(frozen=True)
class Participation:
    """Everything that a client's program thread needs to take part in a run that has started.

    Args:
        run: the run's id.
        start: the `Start` message that the server has sent to all clients.
        endpoint: the rank's endpoint for messages to and from other ranks.
        report: sends a message to the server.
        restored: the step after which all ranks continue; it is set after the client has reported `Checkpoints`.
    """

    run: str
    start: Start
    endpoint: Endpoint
    report: Callable[[MessageHeader], None]
    restored: Future[int]
    _recovery: Future[_Recovery] = field(default_factory=Future, init=False)  # set before `restored`, if at all


class RelayClient(ReconnectingClient[dict[str, float | None]]):
    """The connection of one client to its server.

    Args:
        rules: the rules of earlier releases by which the client has loaded its task.
        facts: numeric facts about the client, such as `samples`.
        work: runs the client's rank to the end of its program, in a thread of its own.
        log: callback that receives each event as a line of text.
        again: hint on how to continue after a failure, for error messages.
        missed: callback that receives the id of a run that had already ended when this process joined; it raises if the
            client has no result of that run.
        note: text to log if the first attempt to reach the server fails.
        compare: returns how the client's data differ from a given data description.
    """

    def __init__(
        self,
        identity: ClientIdentity,
        rules: ReleaseRules,
        facts: Mapping[str, float],
        work: Callable[[Participation], Finished],
        settings: FederationSettings,
        log: Callable[[str], None],
        again: str = _AGAIN,
        missed: Callable[[str], None] = lambda run: None,
        note: str | None = None,
        compare: Compare = lambda others: (),
    ) -> None:
        super().__init__(identity, settings, log)
        self._rules = rules
        self._facts = facts
        self._compare = compare
        self._work = work
        self._again = again
        self._missed = missed
        self._note = note
        self._process = secrets.token_hex(16)
        self._server = ""
        self._welcome: Welcome | None = None
        self._keys: KeyAgreement | None = None
        self._session = Session()
        self._participation: Participation | None = None
        self._result: asyncio.Future[BaseException | None] | None = None

    async def run(self, give_up: float | None = None) -> dict[str, float | None]:
        """Take part until the run is finished, and return the metrics of the final model.

        Args:
            give_up: seconds without contact with the server after which to stop, before the run has started; None:
                never.

        Raises:
            ClientRejected: if the server rejects this client.
            QuorateError: if the run has ended without a result, or the server is unreachable for too long.
        """
        try:
            return await self._stay_connected(give_up)
        except RunError as error:
            self._stop_program(error)
            raise
        except (QuorateError, asyncio.CancelledError):
            self._stop_program(RunError("this client has ended"))
            raise

    async def wait_for_program(self, seconds: float) -> None:
        """Wait up to `seconds` for the program to end: Python aborts if it exits while a thread is inside PyTorch."""
        if self._result is not None:
            await asyncio.wait([self._result], timeout=seconds)

    def _stop_program(self, error: RunError) -> None:
        """Make the program's calls fail with an error, if the program has started."""
        if self._participation is not None:
            self._participation.endpoint.fail(error)
            if not self._participation.restored.done():  # the program waits for it, and holds its folder's lock
                self._participation.restored.set_exception(RunError("the run has ended before it could continue"))

    def _was_welcomed(self) -> bool:
        return bool(self._server)

    def _raise_own_error(self, has_tried_all: bool) -> None:
        if has_tried_all:  # otherwise, the server may still be told at its next address
            self._require_no_failure()

    def _explain_missing_server(self) -> None:
        if self._note is not None:
            self._log(self._note)

    def _choose_retry_limits(self, give_up: float | None) -> RetryLimits:
        """Once the run has started, try for as long as the server waits for an absent rank."""
        if self._participation is None:
            return super()._choose_retry_limits(give_up)
        absence = self._participation.start.absence
        return RetryLimits(absence, min(self._settings.reconnect_most, absence / 10), self._again)

    async def _connect(self, address: str) -> dict[str, float | None]:
        """Open a stream, and process messages until the run is finished."""
        identity, settings = self._identity, self._settings
        async with open_channel(identity, address, channel_options(settings)) as channel:
            call: Any = channel.stream_stream(f"/{SERVICE}/{METHOD}")()
            facts = {**self._facts, KEEPALIVE: settings.keepalive}
            await call.write(frame(make_hello(facts, {RULES: format_rules(self._rules)})))
            try:
                welcome = await await_welcome(call, self._compare, self._log, settings.stall)
            except OtherRules:
                if self._participation is None:
                    raise
                raise RunError("the server has begun another run", _JOIN_AGAIN) from None
            self._raise_if_refused(welcome)
            assert isinstance(welcome, Welcome)
            keys = self._enter_run(welcome)
            received = self._session.received
            await call.write(frame(Attendance(process=self._process, received=received, key=keys.public)))
            admission = await self._receive(call, (Admission, Refusal))
            assert isinstance(admission, Admission)
            if self._server and admission.process != self._server:
                if self._participation is not None:
                    raise RunError("the server was restarted, and this client's program can't continue", self._again)
                self._session = Session()
            if not self._server:
                name = f"`{welcome.name}`, client {welcome.number}"
                self._log(f"connected to federation `{welcome.federation}` as {name}")
            self._server = admission.process
            stream = ClientStream(call, lambda sent: None)
            writer = start_task(stream.write(), "stream writer", self._log)
            signs = start_task(self._send_heartbeats(), "heartbeat", self._log)
            try:
                self._session.connect(stream.send_bytes, admission.received)
                measures = await self._process_messages(call)
                if self._participation is None:
                    self._missed(welcome.run)
                return measures
            finally:
                self._session.disconnect()
                signs.cancel()
                writer.cancel()

    async def _send_heartbeats(self) -> None:
        """Send periodic heartbeats, so that the server can detect a frozen process whose connection is still open."""
        while True:
            await asyncio.sleep(self._settings.keepalive)
            self._session.send_acknowledgement()

    def _enter_run(self, welcome: Welcome) -> KeyAgreement:
        """Return this client's key agreement for encrypting messages between clients; it is created once per run."""
        if self._welcome is None or self._welcome.run != welcome.run or self._keys is None:
            if self._participation is not None:
                raise RunError("the server has begun another run", _JOIN_AGAIN)
            if welcome.number != self._identity.number:
                own = self._identity.number
                raise RunError(f"this client has number {own} in its bundle, but {welcome.number} at the server")
            self._keys = KeyAgreement(self._identity, welcome.run)
        self._welcome = welcome
        return self._keys

    async def _receive(self, call: Any, expected: Sequence[type[MessageHeader]]) -> MessageHeader:
        """Read the server's next handshake message; raise if it is a refusal."""
        header, _ = await read_message(call, expected, self._settings.stall)
        self._raise_if_refused(header)
        self._last_contact = time.monotonic()
        return header

    def _raise_if_refused(self, header: MessageHeader) -> None:
        """Raise if the message is a refusal: `ServerUnreachable` if it is temporary, else a fatal error."""
        if isinstance(header, Refusal):
            if not header.final:
                raise ServerUnreachable(header.why)
            if self._participation is None:
                raise ClientRejected(f"the server rejects this client: {header.why}")
            raise RunError(f"the server has ended this client's run: {header.why}", self._again)

    async def _process_messages(self, call: Any) -> dict[str, float | None]:
        """Process messages until the run is finished or the connection breaks; end if this client's program fails."""
        reading = asyncio.create_task(read_message(call, FROM_SERVER))
        try:
            while True:
                waiting: list[asyncio.Future[Any]] = [reading]
                if self._result is not None and not self._result.done():
                    waiting.append(self._result)
                await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
                self._require_no_failure()
                if reading.done():
                    header, content = reading.result()
                    self._last_contact = time.monotonic()
                    reading = asyncio.create_task(read_message(call, FROM_SERVER))
                    if isinstance(header, End):
                        self._session.count_received(0, last=True)
                        await asyncio.wait([reading], timeout=_FAREWELL_SECONDS)  # until the server closes the stream
                        return header.measures
                    self._dispatch_message(header, content)
        except MalformedMessage as error:  # again after a reconnection, as the server would repeat it
            problem = RunError(f"the server has sent {error.problem}")
            await self._leave(call, reading, problem)
            raise problem from error
        except QuorateError as error:
            await self._leave(call, reading, error)
            raise
        except asyncio.CancelledError:
            await self._leave(call, reading, RunError("it was stopped"))
            raise
        finally:
            reading.cancel()

    def _require_no_failure(self) -> None:
        """Raise the error of this client's program, if the program has failed."""
        error = self._result.result() if self._result is not None and self._result.done() else None
        if error is not None:
            raise error if isinstance(error, QuorateError) else RunError(f"{type(error).__name__}: {error}") from error

    async def _leave(self, call: Any, reading: asyncio.Task[Any], error: QuorateError) -> None:
        """Tell the server why this client exits, and wait briefly for it to close the stream."""
        self._session.send(frame(Failed(id=NO_REQUEST, why=error.problem[:2000])))
        until = time.monotonic() + _FAREWELL_SECONDS
        while (left := until - time.monotonic()) > 0:
            await asyncio.wait([reading], timeout=left)
            if not reading.done() or reading.exception() is not None or isinstance(reading.result()[0], Refusal):
                return
            reading = asyncio.create_task(read_message(call, FROM_SERVER))  # to cancel one would end the stream

    def _dispatch_message(self, header: MessageHeader, content: memoryview) -> None:
        """Handle a server message: an acknowledgement, the start, the resume step, a departure or relayed data."""
        self._raise_if_refused(header)
        if isinstance(header, Acknowledgement):
            self._session.acknowledge(header.received)
            return
        self._session.count_received(len(content))
        if isinstance(header, Start) and self._participation is None:
            self._start_rank(header)
            return
        if self._participation is None:
            raise MalformedMessage(f"`{header.kind}` before the start")
        endpoint = self._participation.endpoint
        if isinstance(header, Restoration) and not self._participation.restored.done():
            if isinstance(header, _Recovery):
                self._participation._recovery.set_result(header)
            self._participation.restored.set_result(header.step)
        elif isinstance(header, Departure):
            endpoint.mark_departed(header.rank, header.why, header.ended)
            if not header.ended:
                self._log(Problem(f"rank {header.rank} has left: {header.why}"))
        elif isinstance(header, Envelope | Part | Credit):
            endpoint.handle_frame(header, content)

    def _start_rank(self, start: Start) -> None:
        """Start this client's rank, now that all clients are connected."""
        welcome, keys, loop = self._welcome, self._keys, asyncio.get_running_loop()
        assert welcome is not None
        assert keys is not None
        ciphers, names = keys.ciphers(start.keys)
        if ciphers:
            self._log(
                f"messages between clients are encrypted; the clients are {', '.join(f'`{name}`' for name in names)}"
            )

        def report(header: MessageHeader) -> None:
            """Send a header-only message to the server from the rank's thread, through the event loop."""
            loop.call_soon_threadsafe(self._session.send, frame(header))

        def transmit(dst: int, header: MessageHeader, content: bytes) -> None:
            """Send a frame to the server, which relays it to the destination rank."""
            self._session.send(frame(header, content))

        def report_invalid_message(src: int, error: MalformedMessage) -> None:
            """Report a client's invalid message to the server; fail this rank if the server's own rank has sent it."""
            if src < len(start.keys):
                self._session.send(frame(Complaint(rank=src, why=error.problem[:500])))
            else:
                endpoint.fail(RunError(f"the server's rank has sent {error.problem}", error.hint))

        # The run needs rank 0, so the sender of an invalid message is excluded instead of making rank 0 fail.
        on_invalid = report_invalid_message if welcome.number == 0 else None
        endpoint = Endpoint(welcome.number, welcome.size, transmit, welcome.chunk, ciphers, on_invalid)
        participation = Participation(welcome.run, start, endpoint, report, Future())
        self._participation = participation
        self._result = asyncio.wrap_future(in_thread(lambda: self._run_program(participation)))

    def _run_program(self, participation: Participation) -> BaseException | None:
        """Run the program and report its result.

        Any error is returned instead of raised, so that asyncio does not print it at exit.
        """
        try:
            participation.report(self._work(participation))
        except BaseException as error:
            return error
        return None
