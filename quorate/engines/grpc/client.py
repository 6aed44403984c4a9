"""A client of a federation across machines: it connects, receives requests, trains, sends replies, and reconnects.

Training continues while the connection is down. A finished reply stays on the client's disk until the server has
accepted or dropped it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any

import grpc
import torch
from torch import Tensor

from quorate.core.errors import Forbidden, QuorateError, RunError
from quorate.core.hours import Hours
from quorate.core.log import Problem
from quorate.core.settings import FederationSettings
from quorate.core.thread_count import initialize_thread_count
from quorate.engines.grpc.broadcast import PartialRequest
from quorate.engines.grpc.client_runtime import ClientRuntime, _wrap_exception, run_request
from quorate.engines.grpc.client_storage import ClientStore
from quorate.engines.grpc.connection import (
    ClientRejected,
    ServerUnreachable,
    describe_connection_error,
    read_message,
)
from quorate.engines.grpc.data_comparison import await_welcome
from quorate.engines.grpc.peers.exchange import PeerExchange
from quorate.engines.grpc.protocol import (
    ENOUGH_REPLIES,
    FROM_SERVERS,
    METHOD,
    NO_REQUEST,
    RULES,
    SERVICE,
    Chunk,
    End,
    Failed,
    Heartbeat,
    Note,
    Piece,
    Ready,
    Refusal,
    ReplyHeader,
    RequestHeader,
    RequestState,
    Welcome,
    format_rules,
    make_hello,
)
from quorate.engines.grpc.reconnection import ReconnectingClient
from quorate.network.background import start_task
from quorate.network.channels import _choose_window, channel_options, open_channel
from quorate.network.frames import MalformedMessage, MessageHeader, frame
from quorate.network.identity.credentials import ClientIdentity
from quorate.network.outage_log import last_run_hint
from quorate.network.serialization import byte_ranges, describe_mismatch, map_bytes
from quorate.privacy.secure_aggregation import Refused

_CLOCK_SECONDS = 30.0  # between two clock reads; the clock may be adjusted, or pause while the machine sleeps
_FAILURES = 3  # consecutive failed requests after which a client exits
_INFORM_SECONDS = 30.0  # how long after its start a client that can't train tries to notify the server
_MAY_PASS = (OSError, MemoryError, torch.OutOfMemoryError)
_SAME_TASK = "use the same task file as the other participants, on data with the same columns and categories"


class _FailedRequest(Problem):
    """The log line with the whole text of an error, of which the server may learn only a part."""

    __slots__ = ()


class FederationClient(ReconnectingClient[dict[str, float | None]]):
    """The connection of one client to its server.

    Args:
        identity: the client's certificate and the server's addresses.
        runtime: the client's computation, which processes requests.
        folder: folder for the client's state, with a subfolder for each run.
        log: callback that receives each event as a line of text.
    """

    def __init__(
        self,
        identity: ClientIdentity,
        runtime: ClientRuntime,
        folder: Path,
        settings: FederationSettings,
        log: Callable[[str], None],
    ) -> None:
        super().__init__(identity, settings, log)
        self._runtime = runtime
        self._folder = folder
        self._hours = None if settings.hours is None else Hours.read(settings.hours)
        self._store: ClientStore | None = None
        self._run = ""
        self._request = ""  # the id of the request that is being processed, or whose reply is not settled
        self._chunk = 0
        self._reply: ReplyHeader | None = None
        self._partial: PartialRequest | None = None
        self._processing: asyncio.Task[None] | None = None
        self._uploading: asyncio.Task[None] | None = None
        self._uploads = set[asyncio.Task[None]]()  # older ones end by themselves: to cancel a write cancels the stream
        self._call: Any = None
        self._write_lock = asyncio.Lock()
        self._began = time.monotonic()
        self._problem = runtime.problem
        self._ended = False
        self._failures = 0
        self._pool = ThreadPoolExecutor(1, "client", initialize_thread_count, (1,))
        self._peers = PeerExchange(identity, settings, log, self._send_soon, self._start_if_complete)

    async def run(self, give_up: float | None = None) -> dict[str, float | None]:
        """Process requests until the run is finished, and return the metrics of the final model.

        Args:
            give_up: seconds without contact with the server after which to stop; None: never.

        Raises:
            ClientRejected: if the server rejects this client for the rest of the run.
            QuorateError: if the task fails, so that no retry can help, or the server has been unreachable for `give_up`
                seconds.
        """
        self._began = time.monotonic()
        if self._problem is not None:
            self._log(Problem(f"{self._problem.problem}; this client will notify the server and exit"))
        try:
            return await self._stay_connected(give_up)
        finally:
            if self._processing is not None:
                self._processing.cancel()
            self._pool.shutdown(wait=False, cancel_futures=True)
            await self._peers.close()

    def _was_welcomed(self) -> bool:
        return bool(self._run)

    def _raise_own_error(self, has_tried_all: bool) -> None:
        """Raise the task's error once the server knows of it, or could not be told in time."""
        if self._problem is not None and (self._ended or time.monotonic() - self._began > _INFORM_SECONDS):
            raise self._problem

    def _explain_missing_server(self) -> None:
        note = last_run_hint(ClientStore.last_is_finished(self._folder))
        if note is not None:
            self._log(note)

    def _is_in_active_hours(self) -> bool:
        return self._seconds_left() != 0

    def _seconds_left(self) -> float | None:
        """Return the seconds left in the client's active `hours`; 0 outside them, None if `hours` is not set."""
        if self._hours is None:
            return None
        now = datetime.now()
        return 0.0 if self._hours.until_start(now) else self._hours.until_end(now)

    async def _wait_for_active_hours(self) -> None:
        """Sleep until the client's active `hours` begin; return at once if they have begun or are not set."""
        if not self._is_in_active_hours():
            self._log(
                f"disconnected: this client takes part from {self._hours}; local training that has already begun"
                " continues"
            )
        while self._hours is not None and (seconds := self._hours.until_start(datetime.now())):
            await asyncio.sleep(min(seconds, _CLOCK_SECONDS))
            self._last_contact = time.monotonic()

    def _reset_connection_state(self) -> None:
        """Forget the gRPC call, the partly received request and the upload, and stop the download from peers."""
        self._call, self._partial, self._uploading = None, None, None
        self._peers.stop()

    async def _connect(self, address: str) -> dict[str, float | None]:
        """Stay connected to one address until the run is finished or the active hours end."""
        try:
            async with asyncio.timeout(self._seconds_left()):
                return await self._run_stream(address)
        finally:
            self._reset_connection_state()

    async def _run_stream(self, address: str) -> dict[str, float | None]:
        """Open a stream, and process messages until the run is finished."""
        identity, settings, runtime = self._identity, self._settings, self._runtime
        facts = {**runtime.facts, **await self._peers.open_port(address)}
        async with open_channel(identity, address, [*channel_options(settings), *_choose_window(address)]) as channel:
            call = channel.stream_stream(f"/{SERVICE}/{METHOD}")()
            await call.write(frame(make_hello(facts, {RULES: format_rules(runtime.rules)})))
            welcome = self._raise_if_refused(await await_welcome(call, runtime.compare, self._log, settings.stall))
            if not isinstance(welcome, Welcome):
                raise MalformedMessage(f"`{welcome.kind}` instead of `{Welcome.kind}`")
            if welcome.number != identity.number:
                raise RunError(
                    f"this client has number {identity.number} in its bundle, but {welcome.number} at the server"
                )
            self._call = call
            store = self._enter_run(welcome)
            self._peers.serve_cached_chunks(store.chunks)
            await self._send(Ready(held=tuple(store.chunks.locations())[:14_000], busy=self._request or None))
            if self._problem is not None:
                await self._report_exit(self._problem)
            signs = start_task(self._send_heartbeats(call), "heartbeat", self._log)
            try:
                while True:
                    header, content = await self._receive(call)
                    if isinstance(header, End):
                        store.mark_run_finished(header.measures)
                        call.cancel()
                        return header.measures
                    await self._dispatch_message(header, content)
            finally:
                signs.cancel()

    async def _send_heartbeats(self, call: Any) -> None:
        """Send periodic heartbeats, so that the server can detect a frozen process whose connection is still open."""
        interval = self._settings.keepalive
        with suppress(ServerUnreachable):
            while self._call is call and not self._ended:
                await self._send(Heartbeat(interval=interval))
                await asyncio.sleep(interval)

    async def _receive(self, call: Any, timeout: float | None = None) -> tuple[MessageHeader, memoryview]:
        """Read the server's next message and return its header and content; raise if it is a refusal."""
        header, content = await read_message(call, (*FROM_SERVERS, *self._peers.expected), timeout)
        return self._raise_if_refused(header), content

    def _raise_if_refused(self, header: MessageHeader) -> MessageHeader:
        """Raise if the message is the server's refusal; otherwise record the time of contact and return the message."""
        if isinstance(header, Refusal):
            if header.final:
                raise ClientRejected(f"the server rejects this client: {header.why}")
            raise ServerUnreachable(header.why)
        self._last_contact = time.monotonic()
        return header

    def _enter_run(self, welcome: Welcome) -> ClientStore:
        """Open the client's store for the run that the server announces, and restore any unsettled reply."""
        self._chunk = welcome.chunk
        if self._store is None or welcome.run != self._run:
            self._note_unfinished_run(welcome.run)
            self._run, self._store = welcome.run, ClientStore(self._folder / welcome.run)
            self._reply = self._store.reply()
            self._request = self._reply.id if self._reply is not None else ""
        self._log(f"connected to federation `{welcome.federation}` as `{welcome.name}`, client {welcome.number}")
        return self._store

    def _note_unfinished_run(self, run: str) -> None:
        """Say if the server begins a run although this client's last one has not ended, as after a lost disk."""
        records = list(self._folder.glob("*/said.jsonl"))
        if not records or (self._folder / run).exists():
            return
        last = max(records, key=lambda path: path.stat().st_mtime).parent
        if not (last / "end.json").exists():
            text = f"the server has begun a new run; the state of the unfinished one stays in {last}"
            self._log(f"{text}, and a backup of the server's folder continues it")

    async def _dispatch_message(self, header: MessageHeader, content: memoryview) -> None:
        """Handle a server message: begin a request, store a chunk, or upload, commit or drop the reply."""
        assert self._store is not None
        if isinstance(header, RequestHeader):
            await self._begin_request(header)
        elif isinstance(header, Chunk) and self._partial is not None:
            self._partial.add(header.sha256, content)
            await self._throttle(len(content))
            self._peers.chunk_arrived(header.sha256)
            self._start_if_complete()
        elif isinstance(header, Note):
            self._log(f"the server says: {header.text}")
        elif isinstance(header, RequestState) and header.id == self._request:
            if header.state == "open":
                self._upload_reply(header.start)
                return
            if self._reply is not None:
                self._store.commit_reply() if header.state == "accepted" else self._store.drop_reply()
                if header.state == "accepted" and self._reply.what == "train":
                    self._runtime.accepted(self._reply.numbers)
            if header.state == "dropped" and header.why != ENOUGH_REPLIES:
                self._log(f"the server has dropped a reply: {header.why}")
            self._finish_request()
        elif isinstance(header, RequestState) and self._partial is not None and self._partial.header.id == header.id:
            self._partial = None
            self._peers.stop()
        else:
            self._peers.handle(header)

    def _finish_request(self) -> None:
        """Forget the current request, which the server has accepted or dropped, and start the next one."""
        self._request, self._reply, self._uploading = "", None, None
        self._start_if_complete()

    async def _begin_request(self, header: RequestHeader) -> None:
        """Validate the tensors that a request header declares, and start receiving them."""
        assert self._store is not None
        if header.id == self._request:
            return
        try:
            problem = describe_mismatch(header.tensors, self._runtime.select_limits(header.what, header.tensors))
        except QuorateError as error:
            self._log(_FailedRequest(f"round {header.round + 1} failed: {error}"))
            await self._send_error(header.id, error)
            return
        if problem is not None:
            unfit = RunError(f"the server's request does not fit this client's task: {problem}", _SAME_TASK)
            # The shapes of its model may follow from its data, such as the number of categories.
            unfit._declare_public("the server's request does not fit this client's task", remedy=_SAME_TASK)
            await self._report_failure(header.id, unfit, final=True)
            return
        if byte_ranges(header.tensors)[1] != header.bytes:
            problem = f"its tensors have {byte_ranges(header.tensors)[1]} bytes, not {header.bytes}"
        if problem is None and len(header.chunks) != -(-header.bytes // header.chunk):
            problem = f"its {header.bytes} bytes do not divide into {len(header.chunks)} chunks"
        if problem is not None:
            raise MalformedMessage(f"an invalid request: {problem}")
        if self._reply is not None:
            self._store.drop_reply()
        self._finish_request()
        self._partial = PartialRequest(header, self._store.chunks)
        self._peers.receive(self._partial)
        self._start_if_complete()

    def _start_if_complete(self) -> None:
        """Start to process a request that is received completely, unless an earlier one is still being processed."""
        if self._partial is None or self._partial.missing or self._processing is not None or self._problem is not None:
            return
        received, self._partial = self._partial, None
        self._request = received.header.id
        self._processing = start_task(
            self._process_request(received.header, received.content), "request processing", self._log
        )

    async def _process_request(self, header: RequestHeader, content: Tensor) -> None:
        """Compute the reply to a request in the worker thread and start its upload; report a failure to the server."""
        assert self._store is not None
        try:
            arguments = self._runtime, self._store, header, content, self._chunk
            reply = await asyncio.get_running_loop().run_in_executor(self._pool, run_request, *arguments)
            if self._request == header.id:
                self._reply, self._failures = reply, 0
                self._upload_reply(0)
            else:
                self._store.drop_reply()
        except Exception as error:  # of any kind: the server must be informed
            problem = _wrap_exception(error)
            if isinstance(error, Refused):  # which is not this client's fault
                self._log(Problem(f"round {header.round + 1} failed: {problem}"))
            else:
                self._log(_FailedRequest(f"round {header.round + 1} failed: {problem}"))
                self._failures += 1
            if self._request == header.id:
                self._request = ""
            await self._report_failure(
                header.id, problem, final=self._failures >= _FAILURES or not _is_transient(error)
            )
        finally:
            self._processing = None
            self._start_if_complete()

    async def _report_failure(self, id: str, error: QuorateError, final: bool) -> None:
        """Inform the server that a request failed.

        Args:
            final: whether no later request can succeed, so that the client exits.
        """
        if final:
            self._problem = error
        with suppress(ServerUnreachable):
            await self._send_error(id, error)
            if final:
                await self._report_exit(error)

    async def _report_exit(self, error: QuorateError) -> None:
        """Send the server the error that makes this client exit; the server then closes the stream."""
        await self._send_error(NO_REQUEST, error)
        self._ended = True
        if self._call is not None:
            await self._call.done_writing()

    async def _send_error(self, id: str, error: QuorateError) -> None:
        """Send what the server may learn of an error; no error leaves this client in another way."""
        await self._send(Failed(id=id, why=self._runtime.explain(error)[:2000]))

    def _upload_reply(self, start: int) -> None:
        """Start a background upload of the stored reply, if there is one, from byte offset `start`."""
        if self._reply is not None and self._call is not None:
            self._uploading = start_task(self._upload(self._reply, start), "reply upload", self._log)
            self._uploads.add(self._uploading)
            self._uploading.add_done_callback(self._uploads.discard)

    async def _upload(self, reply: ReplyHeader, start: int) -> None:
        """Send the reply's header, then its bytes in pieces from offset `start`; stop if a newer upload has begun."""
        assert self._store is not None
        if self._uploading is not asyncio.current_task():  # the server has settled the reply, and its file is deleted
            return
        start = min(start, reply.bytes)
        with suppress(ServerUnreachable):
            try:
                content = map_bytes(self._store.content)
            except OSError as error:
                unreadable = RunError(f"its reply can't be read: {error}")._declare_public("its reply can't be read")
                self._log(_FailedRequest(f"round {reply.round + 1} failed: {unreadable}"))
                await self._send_error(reply.id, unreadable)
                return
            await self._send(reply.model_copy(update={"start": start}))
            for offset in range(start, reply.bytes, self._chunk):
                if self._uploading is not asyncio.current_task():
                    return
                await self._send(Piece(id=reply.id, offset=offset), content[offset : offset + self._chunk])
                await self._throttle(min(self._chunk, reply.bytes - offset))

    async def _throttle(self, size: int) -> None:
        """Sleep for as long as `size` bytes take at the bandwidth limit `line`, if one is set."""
        if self._settings.line is not None:
            await asyncio.sleep(size / self._settings.line)

    def _send_soon(self, header: MessageHeader) -> None:
        """Send a message in a background task; it is dropped if the client disconnects first."""
        call = self._call

        async def send() -> None:
            """Send the header if the connection is still the same, and ignore a disconnection."""
            with suppress(ServerUnreachable):
                if self._call is call:
                    await self._send(header)

        task = start_task(send(), "message sending", self._log)
        self._uploads.add(task)
        task.add_done_callback(self._uploads.discard)

    async def _send(self, header: MessageHeader, content: bytes | memoryview = b"") -> None:
        """Write one message to the server under the write lock; raise `ServerUnreachable` if that fails."""
        async with self._write_lock:
            if self._call is None:
                raise ServerUnreachable("not connected")
            try:
                await self._call.write(frame(header, content))
            except (grpc.RpcError, grpc.aio.BaseError, asyncio.InvalidStateError) as error:
                raise ServerUnreachable(describe_connection_error(error)) from error


def _is_transient(error: Exception) -> bool:
    """Return whether the next request may succeed: the error stems from this machine's state or the server's model."""
    if not isinstance(error, QuorateError):
        return isinstance(error, _MAY_PASS)
    if isinstance(error, Forbidden):
        return False
    return error.__cause__ is None or isinstance(error.__cause__, _MAY_PASS)
