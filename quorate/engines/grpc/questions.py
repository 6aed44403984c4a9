"""Queries before a run that settle task settings which depend on all sites' data, such as a column's categories.

A client describes its data. The server answers that it is waiting for other clients, that rows must be counted, or that
the task is settled.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Any, Literal

import grpc
from pydantic import BaseModel, ConfigDict, Field, ValidationError

from quorate.core.errors import QuorateError, RunError
from quorate.core.settings import FederationSettings
from quorate.engines.grpc.connection import invalid_certificate_error
from quorate.engines.grpc.protocol import SERVICE, Compared
from quorate.network.channels import call_once, is_certificate_mismatch
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity

METHOD = "Ask"
_BYTES = 1 << 20  # of a question or an answer, at most
_TIMEOUT = 10.0  # seconds for an answer


class Question(BaseModel):
    """A client's query before a run, with the description of its data that is needed to settle the task.

    Args:
        comparison: sequence number of the client's last comparison of its data with the other sites'; 0 if none.
            Servers that request no comparison don't know this key, and are not sent it.
        compared: result of that comparison.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    own: Annotated[tuple[dict[str, Any], ...], Field(max_length=2_000)]
    comparison: int = 0
    compared: Compared | None = None

    def with_comparison(self, comparison: int, compared: Compared) -> Question:
        """Return a copy of this question that includes the result of a data comparison."""
        return self.model_copy(update={"comparison": comparison, "compared": compared})


class Answer(BaseModel):
    """The server's answer to a client's `Question`: its progress in settling the task.

    Args:
        state: "wait": not all clients have asked; "count": take part in a short run that counts rows; "settled";
            "refused": the data of the clients don't fit together.
        task: settings of the task or of the counting run; in state "wait", the description to compare the data with.
        why: the reason of a refusal, or what was left out.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    state: Literal["wait", "count", "settled", "refused"]
    task: dict[str, Any] = Field(default_factory=dict)
    why: str = ""


Reply = Callable[[int, Question], Answer]
"""A function that returns the server's answer, given a client's number and its question."""


def handler(identity: ServerIdentity, reply: Reply) -> Any:
    """Return the gRPC handler that answers questions; only clients of the federation are served."""

    async def answer(data: bytes, context: Any) -> bytes:
        """Authenticate the client and answer its query about task settings as JSON, or return a refusal."""
        (pem,) = context.auth_context().get("x509_pem_cert", [b""])
        try:
            if len(data) > _BYTES:
                raise RunError("the question is too long")
            number, _ = identity.authenticate_client(pem)
            return reply(number, Question.model_validate_json(data)).model_dump_json().encode()
        except ValidationError:
            return Answer(state="refused", why="the question is invalid").model_dump_json().encode()
        except QuorateError as error:
            return Answer(state="refused", why=error.problem).model_dump_json().encode()

    return grpc.unary_unary_rpc_method_handler(answer)


async def ask(identity: ClientIdentity, question: Question, settings: FederationSettings) -> Answer | None:
    """Send the server a question, and return its answer; None if it can't be reached now.

    Raises:
        RunError: if it is not the server of this client's federation, or its answer is invalid.
    """
    sent = question.model_dump_json(exclude_defaults=True).encode()
    for address in identity.addresses:
        try:
            data = await call_once(identity, address, settings, f"/{SERVICE}/{METHOD}", sent, _TIMEOUT)
            return Answer.model_validate_json(data)
        except ValidationError as error:
            raise RunError("the server's answer is invalid", "install the server's version of quorate") from error
        except grpc.aio.AioRpcError as error:
            if is_certificate_mismatch(str(error.details())):
                raise invalid_certificate_error(identity, str(error.details())[:300]) from error
    return None
