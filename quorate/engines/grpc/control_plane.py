"""The control port of a federation's server: operators query the status of a run there, and stop it.

It trusts a certificate authority of its own, so that the TLS handshake fails with a client's certificate. Over gRPC
with mutual TLS; requests are empty, and replies JSON.
"""

from __future__ import annotations

import json
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Annotated, Any, NamedTuple

import grpc
from pydantic import Field, TypeAdapter, ValidationError

from quorate.core.errors import QuorateError, RunError
from quorate.engines.grpc.training_status import TrainingStatus
from quorate.network.channels import is_certificate_mismatch, open_channel
from quorate.network.identity.credentials import AccessDenied, ClientIdentity, ServerIdentity
from quorate.network.secure_server import listening_async

SERVICE = "quorate.Control"
_REPLY_BYTES = 1 << 26  # at most
_REQUEST_BYTES = 1 << 10  # at most
_TIMEOUT = 10.0  # seconds for an operator's request


@dataclass(frozen=True)
class ClientStatus:
    """The state of a client; `status --json` prints these fields, `violations` as `offences`.

    Args:
        number: the client's number, starting at 0.
        name: the client's name.
        state: "never seen"; "away": disconnected; "waiting": idle; "asked": receiving a request, or training;
            "sending": uploading its reply; "replied"; "refused": its recipe or data don't match; "ended": it can't
            train; "shut out": excluded from the run; "revoked"; "stalled": connected, but making no steps.
        seen: seconds since its last message; None if it has never connected.
        rounds: number of accepted training replies.
        bytes_up: bytes received from the client since the server was started.
        bytes_down: bytes sent to the client since the server was started.
        violations: number of protocol violations: invalid messages, and unusable replies.
        problem: why the client's last request failed, or why it has exited or was rejected or excluded; otherwise "".
        samples: total samples in the client's accepted replies since the run began.
        bytes_from_peers: request bytes that the client has received from other clients instead of the server.
        days_left: days until the client's certificate expires; None if unknown.
        training: the latest measurements of a script's own loop; None for a recipe, and before the client's first step.
    """

    number: int
    name: str
    state: str
    seen: float | None
    rounds: int
    bytes_up: int
    bytes_down: int
    violations: Annotated[int, Field(alias="offences")]
    problem: str = ""
    samples: float = 0.0
    bytes_from_peers: int = 0
    days_left: float | None = None
    training: TrainingStatus | None = None


@dataclass(frozen=True)
class Status:
    """The state of a run, as `quorate federation status --json` prints it.

    Args:
        run: the run's id, or its folder.
        state: "running", "stopping" or "over"; from a folder whose server has ended, also "stopped" or "failed".
        round: rounds done.
        rounds: total rounds of the run; None if unknown.
        seconds: elapsed time since the run was started, excluding downtime between a crash and the restart.
        eta: seconds left, estimated from the rounds since the last start; None if none is done yet.
        accuracy: accuracy at the last evaluation; None if there was none.
        clients: status of every client, connected or not; empty if the server of a recipe has ended.
        error: why the run was stopped or has failed; "" if it was not.
        excluded: once the server has ended, the numbers of the clients that were excluded for a forgery.
        training: the latest measurements of scripts' own loops; None for a recipe.
    """

    run: str
    state: str
    round: int
    rounds: int | None
    seconds: float
    eta: float | None
    accuracy: float | None
    clients: tuple[ClientStatus, ...]
    error: str = ""
    excluded: tuple[int, ...] = ()
    training: TrainingStatus | None = None

    @property
    def bytes_up(self) -> int:
        """The bytes received from all clients since the server was started."""
        return sum(client.bytes_up for client in self.clients)

    @property
    def bytes_down(self) -> int:
        """The bytes sent to all clients since the server was started."""
        return sum(client.bytes_down for client in self.clients)

    @property
    def bytes_from_peers(self) -> int:
        """The bytes of requests that clients have sent each other since the server was started."""
        return sum(client.bytes_from_peers for client in self.clients)


_STATUS = TypeAdapter(Status)


class ControlHandlers(NamedTuple):
    """The server's handlers for operators.

    Args:
        status: returns the state of the run.
        stop: begins to stop the server, so that the run can be resumed without loss; it returns at once.
    """

    status: Callable[[], Status]
    stop: Callable[[], None]


@asynccontextmanager
async def control_server(identity: ServerIdentity, address: str, handlers: ControlHandlers) -> AsyncIterator[int]:
    """Serve operators at HOST:PORT while the context lasts, and yield the port; port 0 takes a free one.

    Raises:
        RunError: if the server can't listen at the address.
    """

    async def status(_: bytes, context: Any) -> bytes:
        """Authenticate the caller as an operator, and return the run's status as JSON."""
        await _require_operator(identity, context)
        return to_json(handlers.status())

    async def stop(_: bytes, context: Any) -> bytes:
        """Authenticate the caller as an operator, ask the run to stop, and return the operator's name as JSON."""
        name = await _require_operator(identity, context)
        handlers.stop()
        return json.dumps({"stopped_by": name}).encode()

    methods = {
        "Status": grpc.unary_unary_rpc_method_handler(status),
        "Stop": grpc.unary_unary_rpc_method_handler(stop),
    }
    own = [grpc.method_handlers_generic_handler(SERVICE, methods)]
    options = [("grpc.max_receive_message_length", _REQUEST_BYTES), ("grpc.so_reuseport", 0)]
    failure = RunError(f"can't listen for operators at {address}: is the port in use?", "--control 127.0.0.1:9094")
    async with listening_async(address, identity.control, own, options, grace=0.2, calls=16, failure=failure) as port:
        yield port


async def _require_operator(identity: ServerIdentity, context: Any) -> str:
    """Return the name of the calling operator; abort the call if its certificate is not an operator's."""
    certificate = context.auth_context().get("x509_pem_cert", (b"",))[0]
    try:
        return identity.authenticate_operator(certificate)
    except QuorateError as error:
        await context.abort(grpc.StatusCode.PERMISSION_DENIED, error.problem)
        raise


def status(operator: ClientIdentity, address: str | None = None) -> Status:
    """Query the state of a server's run.

    Args:
        address: HOST:PORT of its control port; None: those in the operator's bundle.

    Raises:
        AccessDenied: if the server does not accept the operator.
        RunError: if no server is reached.
    """
    return from_json(_call_control_method(operator, address, "Status"))


def stop(operator: ClientIdentity, address: str | None = None) -> None:
    """Ask a running server to stop; see `status` for arguments and errors."""
    _call_control_method(operator, address, "Stop")


def to_json(status: Status) -> bytes:
    """Return a status as JSON."""
    return _STATUS.dump_json(status, by_alias=True)


def from_json(text: bytes) -> Status:
    """Parse a `Status` from JSON.

    Raises:
        RunError: if it is not valid.
    """
    try:
        return _STATUS.validate_json(text)
    except ValidationError as error:
        first = error.errors()[0]
        field = ".".join(str(part) for part in first["loc"])[:80]
        raise RunError(
            f"the server's reply is not a valid status: {field + ': ' if field else ''}{first['msg'][:80]}",
            "use the same version of quorate as the server",
        ) from error


def _call_control_method(operator: ClientIdentity, address: str | None, method: str) -> bytes:
    """Call a method of the control service, trying each address in turn, and return the raw reply."""
    options = [("grpc.max_receive_message_length", _REPLY_BYTES), ("grpc.enable_http_proxy", 0)]
    deadline, failures = time.monotonic() + _TIMEOUT, []
    for target in [address] if address is not None else operator.addresses:
        # The authority has signed for one server only, so its certificate is valid at any address.
        with open_channel(operator, target, options, blocking=True, server_name="localhost") as channel:
            request: Any = channel.unary_unary(f"/{SERVICE}/{method}")
            try:
                return bytes(request(b"", timeout=max(1.0, deadline - time.monotonic())))
            except grpc.RpcError as error:
                code, details = error.code(), str(error.details())
                if code == grpc.StatusCode.PERMISSION_DENIED:
                    raise AccessDenied(f"the server rejects operator `{operator.name}`: {details}") from error
                failures.append(f"{target} ({_explain_failure(code, details)})")
    raise RunError(
        f"can't reach the server of federation `{operator.federation}` at {', '.join(failures)}",
        "is it running? `quorate resume RUN` starts it again; --control HOST:PORT names another control port",
    )


def _explain_failure(code: Any, details: str) -> str:
    """Return the likely cause of a failed connection."""
    if is_certificate_mismatch(details):
        return "its certificate does not belong to this federation"
    if "refused" in details:
        return "connection refused: no server listens there"
    if "Socket closed" in details or "Connection reset" in details:
        return "connection closed: the server may not trust this certificate"
    return str(code.name).lower().replace("_", " ")
