"""The registry of a federation's clients and operators: a file in the folder that `quorate federation init` creates.

A client is identified by its certificate. Its number is never assigned again, not even after it is revoked, except to
another volunteer. The server stores the state of a client under its registration, which no other client ever has.
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

from pydantic import (
    AwareDatetime,
    BaseModel,
    ConfigDict,
    Field,
    ValidationError,
    model_validator,
)

from quorate.core import locks
from quorate.core.errors import DataError, RecipeError
from quorate.core.files import quote_path, write_atomically

FILE = "federation.json"
_MAX_BYTES = 1 << 26  # of a registry
_NUMBERS = 1 << 32  # more than a federation has clients
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,39}")


class _Entry(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class RegisteredClient(_Entry):
    """The registry's entry for a client or an operator.

    Args:
        name: unique among the clients, or the operators.
        fingerprint: SHA-256 of its certificate.
        expires: the expiry time of that certificate.
        former: fingerprint of the previous certificate, if the client has renewed it itself; it stays valid until it
            expires, since the answer may have been lost.
        state: "invited" or "revoked"; a revoked client can't be invited again.
        predecessors: how many clients had its number before.
        secret: the name of the shared secret with which it has enrolled, if it has.
    """

    name: str
    fingerprint: str = Field(pattern="^[0-9a-f]{64}$")
    expires: AwareDatetime
    state: Literal["invited", "revoked"] = "invited"
    predecessors: int = Field(default=0, ge=0)
    former: str | None = Field(default=None, pattern="^[0-9a-f]{64}$")
    secret: str | None = None

    @property
    def fingerprints(self) -> tuple[str, ...]:
        """The SHA-256 of all certificates that may be valid."""
        return (self.fingerprint,) if self.former is None else (self.fingerprint, self.former)


class _SharedSecret(RegisteredClient):
    """The entry of a secret that enrols clients; "revoked" means that it is withdrawn.

    Args:
        members: the most clients that it has at a time.
        issued: the number of names that it has given.
    """

    members: int = Field(ge=1)
    issued: int = Field(default=0, ge=0)


class Registry(_Entry):
    """The clients and operators of a federation, and where its server listens.

    Args:
        federation: the federation's name.
        addresses: where clients reach the server, HOST:PORT.
        port: the server's port for clients.
        control_port: the server's port for operators.
        clients: the registered clients, indexed by client number.
        operators: the registered operators, who may query the status of a run and stop it.
        secrets: the shared secrets.
    """

    federation: str
    addresses: tuple[str, ...] = Field(min_length=1)
    port: int = Field(ge=1, le=65535)
    control_port: int = Field(ge=1, le=65535)
    clients: tuple[RegisteredClient, ...] = ()
    operators: tuple[RegisteredClient, ...] = ()
    secrets: tuple[_SharedSecret, ...] = ()

    @model_validator(mode="after")
    def _names_are_unique(self) -> Registry:
        """Validate that no two clients, and no two operators, have the same name, ignoring case."""
        for members in (self.clients, self.operators):
            names = [member.name.casefold() for member in members]
            if len(set(names)) < len(names):
                raise ValueError("two entries have the same name")
        return self

    @property
    def registrations(self) -> list[int]:
        """The permanent id of each client (see `registration`), indexed by client number."""
        return [registration(number, client.predecessors) for number, client in enumerate(self.clients)]

    def client(self, name: str) -> tuple[int, RegisteredClient]:
        """Return a client's number and its entry.

        Raises:
            RecipeError: if no client has that name.
        """
        for number, client in enumerate(self.clients):
            if client.name.casefold() == name.casefold():
                return number, client
        raise RecipeError(
            f"federation `{self.federation}` has no client `{name}`", "`quorate federation list FOLDER` lists them"
        )


def registration(number: int, predecessors: int) -> int:
    """Return a client's permanent id, which is never reused; for the first client with a number, it is that number."""
    return number + _NUMBERS * predecessors


def number_and_predecessors(registration: int) -> tuple[int, int]:
    """Split a client's permanent id into its number, and how many clients had that number before."""
    return registration % _NUMBERS, registration // _NUMBERS


def read(folder: Path) -> Registry:
    """Read a federation's registry.

    Raises:
        DataError: if the folder is not a federation's, or its file can't be read.
    """
    path = folder / FILE
    try:
        with path.open("rb") as file:
            content = file.read(_MAX_BYTES + 1)
    except FileNotFoundError as error:
        raise DataError(
            f"`{folder}` is not the folder of a federation: it has no {FILE}",
            f"quorate federation init {quote_path(folder)}",
        ) from error
    except OSError as error:
        raise DataError(f"`{path}` can't be read: {error.strerror}") from error
    try:
        if len(content) > _MAX_BYTES:
            raise ValueError(f"it has more than {_MAX_BYTES} bytes")
        return Registry.model_validate_json(content)
    except ValidationError as error:
        first = error.errors()[0]
        field = ".".join(str(part) for part in first["loc"])
        raise DataError(f"`{path}` is damaged: {field + ': ' if field else ''}{first['msg']}") from error
    except ValueError as error:
        raise DataError(f"`{path}` is damaged: {error}") from error


def write(folder: Path, registry: Registry) -> None:
    """Write a federation's registry, atomically."""
    write_atomically(folder / FILE, registry.model_dump_json(indent=1).encode() + b"\n")


@contextmanager
def locked_registry(folder: Path) -> Iterator[Registry]:
    """Read the registry, and lock it against changes by other commands; a server can still read it."""
    read(folder)
    with locks.lock_file(folder / "lock"):
        yield read(folder)


def require_name(name: str, owner: str) -> str:
    """Validate that a name can be used in a certificate and as a file name, and return it.

    Args:
        owner: "a client" or "a federation", for the message.

    Raises:
        RecipeError: if the name is not valid.
    """
    if not _NAME.fullmatch(name):
        raise RecipeError(
            f"{owner} can't be named {name!r}: use up to 40 letters (a-z), digits, `.`, `-` or `_`, starting with a"
            " letter or digit",
            "hospital-1",
        )
    return name


def has_expired(client: RegisteredClient) -> bool:
    """Return whether a client's certificate has expired."""
    return client.expires <= datetime.datetime.now(datetime.UTC)
