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
from quorate.core.log import Problem
from quorate.core.settings import FederationSettings
from quorate.engines.grpc.connection import invalid_certificate_error
from quorate.engines.grpc.protocol import SERVICE, Compared, Stamp, find_protocol_problem, require_same_protocol, stamp
from quorate.network.channels import call_once, is_certificate_mismatch
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity

METHOD = "Ask"
_BYTES = 1 << 20  # of a question or an answer, at most
_TIMEOUT = 10.0  # seconds for an answer


class Question(BaseModel):
    """A client's query before a run, with the description of its data that is needed to settle the task.

    Args:
        comparison: sequence number of the client's last comparison of its data with the other sites'; 0 if none.
        compared: result of that comparison.
    """

    model_config = ConfigDict(extra="ignore", frozen=True)  # the JSON also has a `Stamp`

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
        rules: in state "settled", the names of the `ReleaseRules` that the run keeps.
    """

    model_config = ConfigDict(extra="ignore", frozen=True)  # the JSON also has a `Stamp`

    state: Literal["wait", "count", "settled", "refused"]
    task: dict[str, Any] = Field(default_factory=dict)
    why: str = ""
    rules: tuple[str, ...] = ()


Reply = Callable[[int, Question], Answer]
"""A function that returns the server's answer, given a client's number and its question."""


def handler(identity: ServerIdentity, reply: Reply, log: Callable[[str], None]) -> Any:
    """Return the gRPC handler that answers questions; only clients of the federation are served."""

    async def answer(data: bytes, context: Any) -> bytes:
        """Authenticate the client and answer its query about task settings as JSON, or return a refusal."""
        (pem,) = context.auth_context().get("x509_pem_cert", [b""])
        try:
            if len(data) > _BYTES:
                raise RunError("the question is too long")
            number, name = identity.authenticate_client(pem)
            client = Stamp.model_validate_json(data)
            problem = find_protocol_problem(client.protocol, client.quorate)
            if problem is None:
                return stamp(reply(number, Question.model_validate_json(data)))
        except ValidationError:
            return stamp(Answer(state="refused", why="the question is invalid"))
        except QuorateError as error:
            return stamp(Answer(state="refused", why=error.problem))
        log(Problem(f"client {number} `{name}` was rejected: {problem}"))
        refusal = Answer(state="refused", why=problem)
        if not client.quorate:  # a client that sends no stamp can't read one
            return refusal.model_dump_json(exclude_defaults=True).encode()
        return stamp(refusal)

    return grpc.unary_unary_rpc_method_handler(answer)


async def ask(identity: ClientIdentity, question: Question, settings: FederationSettings) -> Answer | None:
    """Send the server a question, and return its answer; None if it can't be reached now.

    Raises:
        RunError: if it is not the server of this client's federation, uses another protocol, or its answer is invalid.
    """
    sent = stamp(question)
    for address in identity.addresses:
        try:
            data = await call_once(identity, address, settings, f"/{SERVICE}/{METHOD}", sent, _TIMEOUT)
            require_same_protocol(data)
            return Answer.model_validate_json(data)
        except ValidationError as error:
            raise RunError("the server's answer is invalid") from error
        except grpc.aio.AioRpcError as error:
            if is_certificate_mismatch(str(error.details())):
                raise invalid_certificate_error(identity, str(error.details())[:300]) from error
    return None
