"""The protocol by which connected clients receive a queue's training offers, and report which ones they accept.

It uses long polling: a client asks for news, and the server answers when there is any, or after `WAIT` seconds. A
client therefore needs no open port, and the server knows who is connected.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Mapping
from typing import Annotated, Any, Literal

import grpc
from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator

from quorate.core.errors import QuorateError, RunError
from quorate.core.log import Problem
from quorate.core.settings import FederationSettings
from quorate.engines.grpc.protocol import (
    SERVICE,
    OtherProtocol,
    Stamp,
    find_protocol_problem,
    require_same_protocol,
    stamp,
)
from quorate.network.channels import call_once, is_certificate_mismatch
from quorate.network.identity.credentials import AccessDenied, ClientIdentity, ServerIdentity
from quorate.network.proxy import explain_proxy_error

METHOD = "Attend"
WAIT = 15.0
"""Maximum number of seconds before the server answers a poll."""
MOST_OFFERED = 200
"""Maximum number of training runs offered to clients at a time."""
LONGEST_NAME = 200
"""Maximum length of a training run's name, in characters."""
LONGEST_DEPOSIT = 1 << 19
"""Maximum length of the encrypted copy of a site's privacy account, in characters."""
_LARGEST = 1 << 20  # bytes of a report
_WHY = 2000  # characters of a reason; a longer one is cut
_MORE = 10.0  # seconds for the way of an answer

Id = Annotated[str, Field(pattern=r"^[0-9a-f]{16}$")]


def digest_deposit(deposit: str) -> str:
    """Return the digest by which client and server compare the server's copy of a privacy account."""
    return hashlib.sha256(deposit.encode()).hexdigest()


class _Message(BaseModel):
    model_config = ConfigDict(extra="ignore", frozen=True)  # the JSON also has a `Stamp`


class Decision(_Message):
    """A client's decision on a training run, and the run's progress at that client.

    Args:
        state: "accepted"; "refused"; "asked": a person at the client's site has not decided yet; "training"; "ended":
            it has taken part to the end; "failed".
        why: the rules that the training breaks, the error, or why a person has to decide; with the remedy.
    """

    state: Literal["accepted", "refused", "asked", "training", "ended", "failed"]
    why: str = Field(default="", max_length=_WHY)

    @field_validator("why", mode="before")
    @classmethod
    def _shorten(cls, why: object) -> object:
        """Truncate the reason `why` to its maximum length before validation."""
        return why[:_WHY] if isinstance(why, str) else why


class Report(_Message):
    """The message that a client sends with each poll.

    Args:
        seen: the last answer's `revision`; -1: none yet.
        known: ids of the training runs whose recipe the client has.
        decisions: the client's decisions, by training id.
        quorate: the client's version of Quorate.
        deposit: the client's encrypted privacy account, for the server to keep; "": the server already has it.
        seen_deposit: the digest of the server's copy as the client knows it.
    """

    seen: int = -1
    known: tuple[Id, ...] = Field(default=(), max_length=4 * MOST_OFFERED)
    decisions: dict[Id, Decision] = Field(default_factory=dict, max_length=4 * MOST_OFFERED)
    quorate: str = Field(default="", max_length=40)
    deposit: str = Field(default="", max_length=LONGEST_DEPOSIT, pattern="^[A-Za-z0-9+/=]*$")
    seen_deposit: str = Field(default=digest_deposit(""), max_length=64)


class Offer(_Message):
    """A training run that the server offers to its clients.

    Args:
        id: the training run's id, which changes with the recipe.
        name: the training run's name in the queue.
        running: whether the run has started, so that clients that take part should connect now.
        recipe: the recipe as TOML; "" if the client already has it.
    """

    id: Id
    name: str = Field(max_length=LONGEST_NAME)
    running: bool = False
    recipe: str = ""


class Notice(_Message):
    """The server's answer to a poll: all waiting or running training runs; any others have ended.

    Args:
        revision: counter that increases with each change.
        over: why trainings have ended early, by their ids.
        deposit: the server's copy of the client's privacy account; None: the client knows it.
    """

    revision: int
    trainings: tuple[Offer, ...] = Field(default=(), max_length=4 * MOST_OFFERED)
    over: dict[Id, str] = Field(default_factory=dict)
    deposit: str | None = None


def handler(
    identity: ServerIdentity, answer: Callable[[int, Report], Awaitable[Notice]], log: Callable[[str], None]
) -> Mapping[str, Any]:
    """Return the gRPC handler of the `Attend` method, which authenticates a client and answers its report.

    Args:
        answer: coroutine function that is called with the client's number and its report.
        log: callback for the refusal of a client with another protocol.
    """

    async def attend(data: bytes, context: Any) -> bytes:
        """Authenticate the client by its certificate, validate its report, and return the answer as JSON."""
        (pem,) = context.auth_context().get("x509_pem_cert", [b""])
        try:
            number, name = identity.authenticate_client(pem)
        except AccessDenied as error:
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, error.problem)
            raise
        except (QuorateError, OSError):  # a client that is rejected would end for good
            await context.abort(grpc.StatusCode.UNAVAILABLE, "it can't read its list of clients")
            raise
        try:
            client = Stamp.model_validate_json(data[: _LARGEST + 1])
            problem = find_protocol_problem(client.protocol, client.quorate)
            if problem is not None:
                log(Problem(f"`{name}` was rejected: {problem}"))
                await context.abort(grpc.StatusCode.PERMISSION_DENIED, problem)
            report = Report.model_validate_json(data)
        except ValidationError:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the report is invalid")
            raise
        return stamp(await answer(number, report))

    return {METHOD: grpc.unary_unary_rpc_method_handler(attend)}


class Rejected(RunError):
    """The server does not know this client, has revoked it, or uses another protocol."""


class _Unreachable(RunError):
    """No address of the server answers, for the given reasons."""

    def __init__(self, reasons: str) -> None:
        super().__init__(f"the server can't be reached: {reasons}")
        self.reasons = reasons


class Connection:
    """A client's connection to a server with a queue.

    Args:
        identity: the client's certificate, key and server addresses.
    """

    def __init__(self, identity: ClientIdentity, settings: FederationSettings) -> None:
        """Store a client's identity and settings for calls to a queue server, without connecting yet."""
        self._identity, self._settings, self._first = identity, settings, 0

    async def report(self, report: Report) -> Notice:
        """Send the client's decisions to the server, and wait for its next notice (long polling).

        Raises:
            Rejected: if the server does not accept the client.
            RunError: if it can't be reached now.
        """
        identity, problems = self._identity, list[str]()
        method, sent = f"/{SERVICE}/{METHOD}", stamp(report)
        for place in range(len(identity.addresses)):
            at = (self._first + place) % len(identity.addresses)
            try:
                data = await call_once(identity, identity.addresses[at], self._settings, method, sent, WAIT + _MORE)
                self._first = at  # which works, and is tried first
                require_same_protocol(data)
                return Notice.model_validate_json(data)
            except OtherProtocol as error:
                raise Rejected(error.problem) from error
            except ValidationError as error:
                raise RunError("the server's answer is invalid") from error
            except grpc.aio.AioRpcError as error:
                problems.append(_explain_rpc_error(error, identity))
        raise _Unreachable("; ".join(dict.fromkeys(problems)))


def _explain_rpc_error(error: Any, identity: ClientIdentity) -> str:
    """Return a plain description of the gRPC error of a failed poll.

    Raises:
        Rejected: if the server rejects this client, so that retrying is pointless.
    """
    code, details = error.code(), str(error.details())
    if code == grpc.StatusCode.PERMISSION_DENIED:
        raise Rejected(f"the server rejects this client: {details}", "ask the federation's operator") from error
    if is_certificate_mismatch(details):
        return f"its certificate is not valid for federation `{identity.federation}`"
    if code == grpc.StatusCode.UNIMPLEMENTED:
        return "it runs a single training now, and has no queue"
    if code == grpc.StatusCode.DEADLINE_EXCEEDED:
        return "no answer in time"
    return explain_proxy_error(details)[:200] or str(code.name).lower()
