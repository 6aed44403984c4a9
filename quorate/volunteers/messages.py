"""The JSON messages between the enrolment port and volunteers; their sizes are limited when they are read."""

from __future__ import annotations

from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from quorate.core.errors import RunError

PROTOCOL = 1
"""The version of the enrolment messages; `quorate.engines.grpc.protocol.PROTOCOL` is that of the training protocol."""
MAX_CONNECTIONS = 2
"""The maximum number of connections of one volunteer."""
MAX_REQUEST = 1 << 14
"""Bytes of an enrolment, at most."""
MAX_ANSWER = 1 << 20
"""Bytes of an answer other than a data file, at most."""
MAX_NAME = 40
"""The maximum number of characters in a volunteer's name."""

Pem = Annotated[str, Field(max_length=4000)]


class Sent(BaseModel):
    """The base class of enrolment messages; unknown keys are ignored, so that another protocol can be named."""

    model_config = ConfigDict(extra="ignore", frozen=True, strict=True)


class DataFile(Sent):
    """A file that the task reads, by its path in the data folder."""

    path: str = Field(min_length=1, max_length=300)
    bytes: int = Field(ge=0, lt=1 << 53)
    sha256: str = Field(pattern="^[0-9a-f]{64}$")


class Offer(Sent):
    """The server's description of the run, which a volunteer needs before it joins.

    Args:
        protocol: version of the enrolment messages.
        training_protocol: version of the training protocol.
        quorate: the server's version.
        name: the recipe's name.
        recipe: the recipe, as TOML.
        port: the port for training, on the same host.
        shared: whether the files can be downloaded.
    """

    protocol: int
    training_protocol: int
    quorate: str = Field(max_length=40)
    name: str = Field(max_length=200)
    recipe: str = Field(max_length=200_000)
    port: int = Field(ge=1, le=65535)
    files: list[DataFile] = Field(max_length=1000)
    shared: bool


class Enrolment(Sent):
    """A volunteer's request for certificates, one for each of its connections.

    Args:
        certificates: the volunteer's earlier certificates; a request with the key of one proves that it is the same
            volunteer.
    """

    name: str = Field(default="", max_length=10 * MAX_NAME)
    requests: list[Pem] = Field(min_length=1, max_length=MAX_CONNECTIONS)
    certificates: list[Pem] = Field(default=[], max_length=MAX_CONNECTIONS)


class Certificate(Sent):
    """The certificate of a connection, and its number among the clients."""

    number: int = Field(ge=0)
    name: str
    certificate: Pem


class Enrolled(Sent):
    """The answer to an enrolment; it may have fewer certificates than were requested.

    Args:
        samples: number of samples that the volunteer has contributed before.
    """

    name: str
    federation: str
    certificates: list[Certificate] = Field(min_length=1, max_length=MAX_CONNECTIONS)
    samples: float = 0.0


class Known(Sent):
    """The answer to the question whether a certificate is still valid.

    Args:
        samples: number of samples that were contributed with the certificate.
    """

    valid: bool
    samples: float = 0.0


class Refusal(Sent):
    """The answer to a request that is refused."""

    error: str = Field(max_length=2000)
    hint: str | None = Field(default=None, max_length=2000)


def read[M: Sent](kind: type[M], content: bytes, sender: str) -> M:
    """Parse and validate a JSON message of type `kind`.

    Args:
        sender: name of the sender for the error message, such as "the server".

    Raises:
        RunError: if it is not valid.
    """
    try:
        return kind.model_validate_json(content)
    except ValidationError as error:
        first = error.errors()[0]
        field = ".".join(str(part) for part in first["loc"][:4])[:80]
        raise RunError(
            f"{sender} has sent an invalid message: {field + ': ' if field else ''}{first['msg'][:80]}"
        ) from error
