"""An auditor's connection to a federation's server: it dials out, receives masked uploads, and answers yes or no."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import grpc
import torch

from quorate.core.messages import Message
from quorate.core.release_rules import ReleaseRules
from quorate.core.settings import FederationSettings
from quorate.core.thread_count import initialize_thread_count
from quorate.engines.grpc.auditor_protocol import METHOD, AnnouncedTask, AuditChunk, AuditorHello, AuditRequest, Verdict
from quorate.engines.grpc.connection import (
    ClientRejected,
    OtherRules,
    ServerUnreachable,
    read_message,
)
from quorate.engines.grpc.protocol import SERVICE, End, Hello, Refusal, RunRules, Welcome
from quorate.engines.grpc.reconnection import ReconnectingClient
from quorate.federated import InMemoryReply, Reply, Request
from quorate.network.channels import channel_options, open_channel
from quorate.network.frames import MalformedMessage, MessageHeader, Spec, frame
from quorate.network.identity.credentials import ClientIdentity
from quorate.network.serialization import byte_ranges, describe_mismatch, deserialize


@dataclass(frozen=True)
class AuditorRuntime:
    """The computation of an auditor, independent of how its messages are sent.

    Args:
        hello: The fingerprints of the auditor's recipe.
        keys: The auditor's tolerance, and the public keys of its clients.
        request_like: The shapes of a training request.
        upload_like: The shapes of an upload.
        confirm: Returns whether an upload is the recomputed reply to a request, given the client's transcript.
    """

    hello: Hello
    keys: AuditorHello
    request_like: Mapping[str, Message]
    upload_like: Mapping[str, Message]
    confirm: Callable[[Reply, Request, bytes], bool]


class AuditorClient(ReconnectingClient[None]):
    """The connection of one auditor to its server.

    Args:
        identity: The auditor's certificate, and the server's addresses.
        load: Returns the auditor's computation, given the settings of the task that the server announces.
        settings: The recipe's [federation].
        log: A callback that receives each event as a line of text.
    """

    def __init__(
        self,
        identity: ClientIdentity,
        load: Callable[[Mapping[str, Any]], AuditorRuntime],
        settings: FederationSettings,
        log: Callable[[str], None],
    ) -> None:
        super().__init__(identity, settings, log)
        self._load = load
        self._pool = ThreadPoolExecutor(1, "auditor", initialize_thread_count, (1,))
        self._has_connected = False

    async def run(self, give_up: float | None = None) -> None:
        """Audit uploads until the run is finished.

        Args:
            give_up: The seconds without contact with the server after which to stop; None: never.

        Raises:
            QuorateError: if the server rejects this auditor or stays unreachable, or the task can't be loaded.
        """
        try:
            await self._stay_connected(give_up)
        finally:
            self._pool.shutdown(wait=False, cancel_futures=True)

    def _was_welcomed(self) -> bool:
        return self._has_connected

    def _describe_failure(self, error: BaseException) -> str:
        reason = super()._describe_failure(error)
        if reason.startswith(grpc.StatusCode.UNIMPLEMENTED.name):
            return "no training with auditors runs now"
        return reason

    async def _connect(self, address: str) -> None:
        """Open a stream, and answer the server until the run is finished."""
        loop, stall = asyncio.get_running_loop(), self._settings.stall
        async with open_channel(self._identity, address, channel_options(self._settings)) as channel:
            call = channel.stream_stream(f"/{SERVICE}/{METHOD}")()
            task, _ = await _receive(call, (AnnouncedTask,), stall)
            assert isinstance(task, AnnouncedTask)
            runtime = await loop.run_in_executor(self._pool, self._load, task.settled)
            for message in (runtime.hello, runtime.keys):
                await call.write(frame(message))
            welcome, _ = await _receive(call, (Welcome, RunRules), stall)
            if isinstance(welcome, RunRules):
                raise OtherRules(ReleaseRules.from_names(welcome.names))
            self._has_connected = True
            self._log(f"connected to federation `{self._identity.federation}` as auditor `{self._identity.name}`")
            try:
                while isinstance(header := (await _receive(call, (AuditRequest, End)))[0], AuditRequest):
                    if header.client not in runtime.keys.identities:
                        raise MalformedMessage(f"an upload of client {header.client}, which has another auditor")
                    broadcast = await _receive_tensors(call, header.request_tensors, runtime.request_like, stall)
                    upload = await _receive_tensors(call, header.upload_tensors, runtime.upload_like, stall)
                    request = Request(header.round, broadcast, header.request_numbers)
                    reply = InMemoryReply(header.client, header.round, upload, header.upload_numbers)
                    arguments = reply, request, bytes.fromhex(header.transcript)
                    confirmed = await loop.run_in_executor(self._pool, runtime.confirm, *arguments)
                    await call.write(frame(Verdict(confirmed=confirmed)))
            finally:
                self._last_contact = time.monotonic()


async def _receive(
    call: Any, expected: Sequence[type[MessageHeader]], timeout: float | None = None
) -> tuple[MessageHeader, memoryview]:
    """Return the server's next message; raise if it is a refusal."""
    header, content = await read_message(call, (*expected, Refusal), timeout)
    if isinstance(header, Refusal):
        if header.final:
            raise ClientRejected(f"the server rejects this auditor: {header.why[:1000]}")
        raise ServerUnreachable(header.why[:1000])
    return header, content


async def _receive_tensors(
    call: Any, specs: Sequence[Spec], like: Mapping[str, Message], timeout: float
) -> dict[str, Message]:
    """Receive the tensors that a header has declared, if they have the shapes that the recipe gives them."""
    if (problem := describe_mismatch(specs, like)) is not None:
        raise MalformedMessage(f"tensors that don't fit this auditor's task: {problem}")
    content, received = torch.empty(byte_ranges(specs)[1], dtype=torch.uint8), 0
    while received < len(content):
        _, chunk = await _receive(call, (AuditChunk,), timeout)
        if not 0 < len(chunk) <= len(content) - received:
            raise MalformedMessage("tensor bytes that do not match the declared size")
        content.numpy().data[received : received + len(chunk)] = chunk
        received += len(chunk)
    return deserialize(specs, content)
