"""Clients that stay connected learn of the trainings in a server's queue, and say in which ones they take part.

A client asks for what is new, and the server answers when there is something, or after `WAIT` seconds. So a client
needs no open port, and a server knows who is there.
"""

from __future__ import annotations

import hashlib
from collections.abc import Awaitable, Callable, Mapping
from typing import Annotated, Any, Literal, TypeVar

import grpc
from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator

from quorate.core.errors import QuorateError, RunError
from quorate.core.settings import FederationSettings
from quorate.engines.grpc.protocol import SERVICE
from quorate.network.channels import call_once, is_foreign
from quorate.network.identity.credentials import AccessDenied, ClientIdentity, ServerIdentity
from quorate.network.proxy import explained

METHOD = "Attend"
WAIT = 15.0
"""Seconds after which a server answers, at most."""
MOST_OFFERED = 200
"""Trainings that clients are told of at a time."""
LONGEST_NAME = 200
"""Characters of a training's name."""
LONGEST_DEPOSIT = 1 << 19
"""Characters of the encrypted copy of a site's privacy account."""
_LARGEST = 1 << 20  # bytes of a report
_WHY = 2000  # characters of a reason; a longer one is cut
_MORE = 10.0  # seconds for the way of an answer

Id = Annotated[str, Field(pattern=r"^[0-9a-f]{16}$")]
Model = TypeVar("Model", bound=BaseModel)


class _Message(BaseModel):
    model_config = ConfigDict(extra="ignore", frozen=True)  # later versions may say more


class Decision(_Message):
    """What a client has decided about a training, and how far it is there.

    Args:
        state: "accepted"; "refused"; "asked": a person at the client's site has not decided yet; "training"; "ended":
            it has taken part to the end; "failed".
        why: the rules that the training breaks, or the error.
    """

    state: Literal["accepted", "refused", "asked", "training", "ended", "failed"]
    why: str = Field(default="", max_length=_WHY)

    @field_validator("why", mode="before")
    @classmethod
    def _shorten(cls, why: object) -> object:
        return why[:_WHY] if isinstance(why, str) else why


class Report(_Message):
    """What a client says.

    Args:
        seen: the last answer's `revision`; -1: none yet.
        known: the trainings whose recipe it has.
        decisions: by training.
        quorate: its version.
        deposit: its privacy account, encrypted, for the server to keep; "": the server has it.
        seen_deposit: the digest of the server's copy as the client knows it; None: it is of version 0.3.
    """

    seen: int = -1
    known: tuple[Id, ...] = Field(default=(), max_length=4 * MOST_OFFERED)
    decisions: dict[Id, Decision] = Field(default_factory=dict, max_length=4 * MOST_OFFERED)
    quorate: str = Field(default="", max_length=40)
    deposit: str = Field(default="", max_length=LONGEST_DEPOSIT, pattern="^[A-Za-z0-9+/=]*$")
    seen_deposit: str | None = Field(default=None, max_length=64)


class Offer(_Message):
    """A training.

    Args:
        id: changes with the recipe.
        name: in the queue.
        running: clients that take part connect now.
        recipe: as TOML; "" if the client knows it.
    """

    id: Id
    name: str = Field(max_length=LONGEST_NAME)
    running: bool = False
    recipe: str = ""


class Notice(_Message):
    """What a server answers: all trainings that wait or run; others are over.

    Args:
        revision: grows with each change.
        over: why trainings have ended early, by their ids.
        deposit: the server's copy of the client's privacy account; None: the client knows it.
    """

    revision: int
    trainings: tuple[Offer, ...] = Field(default=(), max_length=4 * MOST_OFFERED)
    over: dict[Id, str] = Field(default_factory=dict)
    deposit: str | None = None


def digest_deposit(deposit: str) -> str:
    """Return the digest by which client and server compare the server's copy of a privacy account."""
    return hashlib.sha256(deposit.encode()).hexdigest()


def handler(identity: ServerIdentity, answer: Callable[[int, Report], Awaitable[Notice]]) -> Mapping[str, Any]:
    """Return gRPC's method by which clients of a federation attend.

    Args:
        answer: is called with the client's number.
    """

    async def attend(data: bytes, context: Any) -> bytes:
        (pem,) = context.auth_context().get("x509_pem_cert", [b""])
        try:
            number, _ = identity.authenticate_client(pem)
        except AccessDenied as error:
            await context.abort(grpc.StatusCode.PERMISSION_DENIED, error.problem)
            raise
        except (QuorateError, OSError):  # a client that is rejected would end for good
            await context.abort(grpc.StatusCode.UNAVAILABLE, "it can't read its list of clients")
            raise
        try:
            report = Report.model_validate_json(data[: _LARGEST + 1])
        except ValidationError:
            await context.abort(grpc.StatusCode.INVALID_ARGUMENT, "the report is invalid")
            raise
        return (await answer(number, report)).model_dump_json(exclude_defaults=True).encode()

    return {METHOD: grpc.unary_unary_rpc_method_handler(attend)}


class Rejected(RunError):
    """The server does not know this client, or has revoked it."""


class Connection:
    """A client's connection to a server with a queue.

    Args:
        identity: the client's.
    """

    def __init__(self, identity: ClientIdentity, settings: FederationSettings) -> None:
        self._identity, self._settings, self._first = identity, settings, 0

    async def report(self, report: Report) -> Notice:
        """Say what is decided, and wait for something new.

        Raises:
            Rejected: if the server does not accept the client.
            RunError: if it can't be reached now.
        """
        identity, problems = self._identity, list[str]()
        method, sent = f"/{SERVICE}/{METHOD}", report.model_dump_json(exclude_defaults=True).encode()
        for place in range(len(identity.addresses)):
            at = (self._first + place) % len(identity.addresses)
            try:
                data = await call_once(identity, identity.addresses[at], self._settings, method, sent, WAIT + _MORE)
                self._first = at  # which works, and is tried first
                return Notice.model_validate_json(data)
            except ValidationError as error:
                raise RunError("the server's answer is invalid", "install the server's version") from error
            except grpc.aio.AioRpcError as error:
                problems.append(_explained(error, identity))
        raise RunError(f"the server can't be reached: {'; '.join(dict.fromkeys(problems))}")


def _explained(error: Any, identity: ClientIdentity) -> str:
    """Return why a server has not answered.

    Raises:
        Rejected: if no later attempt can succeed without a person.
    """
    code, details = error.code(), str(error.details())
    if code == grpc.StatusCode.PERMISSION_DENIED:
        raise Rejected(f"the server rejects this client: {details}", "ask the federation's operator") from error
    if is_foreign(details):
        return f"its certificate is not valid for federation `{identity.federation}`"
    if code == grpc.StatusCode.UNIMPLEMENTED:
        return "it runs a single training now, and has no queue"
    if code == grpc.StatusCode.DEADLINE_EXCEEDED:
        return "no answer in time"
    return explained(details)[:200] or str(code.name).lower()
