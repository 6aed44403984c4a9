"""Reads messages from the server's stream, and describes connection failures."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import grpc

from quorate.core.errors import QuorateError, RunError
from quorate.core.release_rules import ReleaseRules
from quorate.network.channels import is_task_cancelled
from quorate.network.frames import MalformedMessage, MessageHeader, unframe
from quorate.network.identity.credentials import ClientIdentity
from quorate.network.proxy import explain_proxy_error


class ServerUnreachable(Exception):
    """The client is not connected to the server; it tries to reconnect."""


class ClientRejected(RunError):
    """The server rejects this client for the rest of the run."""


class OtherRules(ClientRejected):
    """The server's run has other `ReleaseRules` than this client, which may load its task by them and connect again."""

    def __init__(self, rules: ReleaseRules) -> None:
        super().__init__("the server's run follows the rules of another release", "start this client again")
        self.rules = rules


async def read_message(
    call: Any, expected: Sequence[type[MessageHeader]], timeout: float | None = None
) -> tuple[MessageHeader, memoryview]:
    """Return the server's next message.

    Args:
        expected: the message types that are allowed.
        timeout: seconds to wait; None: without limit.

    Raises:
        ServerUnreachable: if the stream has ended.
        MalformedMessage: if the message is invalid.
        TimeoutError: if none arrives in time.
    """
    try:
        async with asyncio.timeout(timeout):
            data = await call.read()
    except asyncio.CancelledError:  # gRPC raises it also if the server has cancelled the stream
        if is_task_cancelled():
            raise
        raise ServerUnreachable("the server has cancelled the stream") from None
    if data is grpc.aio.EOF:
        code, details = await call.code(), await call.details()
        raise ServerUnreachable(
            "the server has ended the stream"
            if code == grpc.StatusCode.OK
            else explain_proxy_error(f"{code.name}: {details}")
        )
    return unframe(data, expected)


def invalid_certificate_error(identity: ClientIdentity, reason: str) -> RunError:
    """Build the error for a server certificate that is expired or invalid, given gRPC's failure reason."""
    if "has expired" in reason:
        return RunError(
            f"the certificate of the server of federation `{identity.federation}` has expired ({reason})",
            "ask its operator to run `quorate federation renew FOLDER` and restart it; also check this machine's clock",
        )
    return RunError(
        f"the server's certificate is not valid for federation `{identity.federation}` ({reason})",
        "ask its operator for a new invitation, and check this machine's clock",
    )


def describe_connection_error(error: BaseException) -> str:
    """Return a human-readable reason for a failed connection."""
    if isinstance(error, MalformedMessage):
        return f"the server has sent {error.problem}"
    if isinstance(error, QuorateError):
        return error.problem
    if isinstance(error, grpc.aio.AioRpcError):
        return explain_proxy_error(f"{error.code().name}: {error.details()}")[:300]
    return str(error) or type(error).__name__
