"""A client's identity files: its certificate bundle and, if it made its own key, the signing request and answer.

Files:
    NAME.json: the bundle, all that a client needs to connect, with its private key.
    NAME.csr: a request for a certificate of that key (PKCS #10), for the federation's authority.
    NAME.answer.json: the authority's answer, all of the bundle but the key. It completes a bundle beside it, and renews
        the certificate there.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Literal

from pydantic import BaseModel, ConfigDict, Field, TypeAdapter, ValidationError

from quorate.core.errors import DataError
from quorate.core.files import quote_path, read_bounded, require_private, write_atomically
from quorate.network.identity import x509
from quorate.network.identity.client_registry import require_name
from quorate.network.identity.x509 import KeyPair

_MAX_BYTES = 1 << 16  # of a key, a certificate or a bundle


class _File(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True, strict=True)


class _Signed(_File):
    """The public fields of a bundle, which the certificate authority issues to a client.

    Args:
        quorate: the kind of file.
        federation: the federation's name.
        name: the client's name.
        number: the client's number, counted from 0.
        addresses: the server's addresses, HOST:PORT, tried in order.
        certificate: the client's certificate, as PEM.
        authority: certificate of the authority that must have signed the server's, PEM.
    """

    quorate: Literal["client", "operator", "secret", "answer"]
    federation: str
    name: str
    number: int = Field(ge=0)
    addresses: list[str] = Field(min_length=1)
    certificate: str
    authority: str


class Bundle(_Signed):
    """The identity of a client or an operator, or a shared secret, to be kept like a password.

    Args:
        key: private key, PEM.
    """

    quorate: Literal["client", "operator", "secret"]
    key: str


class Answer(_Signed):
    """The certificate authority's answer to a signing request; it contains no secrets."""

    quorate: Literal["answer"] = "answer"


class Unanswered(_File):
    """The bundle of a client that has no certificate yet.

    Args:
        name: the name that the client asks for.
        key: private key, PEM.
    """

    quorate: Literal["request"] = "request"
    name: str
    key: str


_KINDS = ("client", "operator", "secret", "request")
_CONTENT: TypeAdapter[Bundle | Unanswered] = TypeAdapter(Annotated[Bundle | Unanswered, Field(discriminator="quorate")])


def read(path: Path, *, may_be_mounted: bool = False) -> Bundle:
    """Read a bundle, applying the certificate from an answer file next to it, if there is one.

    Args:
        may_be_mounted: whether to accept any permissions, since a container can't change those of its secrets.

    Raises:
        DataError: if it is missing or damaged, can be read by others, or has no certificate yet.
    """
    content = read_public(path) if may_be_mounted else read_private(path)
    bundle = _parse_file(_CONTENT.validate_json, content, path, "bundle")
    answer = answer_path(path)
    if answer.exists() and bundle.quorate in ("client", "request"):
        return _apply_answer(path, bundle, answer)
    if isinstance(bundle, Unanswered):
        raise DataError(
            f"`{path}` has no certificate yet: the federation's operator has to answer the request",
            f"put the answer in the same folder, as {answer}",
        )
    return bundle


def version(path: Path) -> tuple[tuple[int, int], ...]:
    """Return a change marker for a bundle and its answer file: their modification times and inodes."""
    found = [each.stat() for each in (path, answer_path(path)) if each.exists()]
    return tuple((status.st_mtime_ns, status.st_ino) for status in found)


def answer_path(bundle: Path) -> Path:
    """Return the path at which the answer to a bundle's signing request is expected."""
    return bundle.with_name(f"{bundle.stem}.answer.json")


def read_answer_certificate(answer: Path) -> bytes | None:
    """Return the certificate in an answer file; None if the file is missing or invalid."""
    try:
        return _parse_file(Answer.model_validate_json, read_public(answer), answer, "answer").certificate.encode()
    except DataError:
        return None


def request(path: Path, name: str) -> tuple[Path, str]:
    """Write a certificate signing request next to a bundle; return its path and the fingerprint of its key.

    Args:
        path: path of the bundle; it is created with a new key if it does not exist.
        name: the client's name.

    Raises:
        DataError: if the bundle is damaged, or another client's, or a file would be lost.
    """
    sent = path.with_suffix(".csr")
    if sent == path:
        raise DataError(
            f"`{path}` would hold both the key and the request", f"--out {quote_path(path.with_suffix('.json'))}"
        )
    if sent.exists() and not path.exists():
        raise DataError(f"`{sent}` already exists", "remove it, or name another file with --out")
    if path.exists():
        bundle = _read_bundle_file(path)
        if bundle.quorate in ("operator", "secret") or bundle.name.casefold() != name.casefold():
            raise DataError(f"`{path}` is the bundle of `{bundle.name}`", "name another file with --out")
        asked = x509.request(bundle.key.encode())
    else:
        asked = x509.request()
        unanswered = Unanswered(name=require_name(name, "a client"), key=asked.key.decode())
        write_atomically(path, to_json(unanswered), private=True)
    write_atomically(sent, asked.certificate)
    return sent, x509.key_fingerprint(asked.certificate)


def read_public(path: Path) -> bytes:
    """Read a certificate, a request or an answer.

    Raises:
        DataError: if it is missing or too long.
    """
    return read_bounded(path, _MAX_BYTES, "key, certificate or bundle", links=True)


def to_json(content: Bundle | Answer | Unanswered) -> bytes:
    """Encode an identity file's content as indented JSON with a trailing newline."""
    return content.model_dump_json(indent=1).encode() + b"\n"


def read_private(path: Path) -> bytes:
    """Read a file with a private key.

    Raises:
        DataError: if it is missing, or can be read by others.
    """
    content = read_public(path)
    require_private(path)
    return content


def _read_bundle_file(path: Path) -> Bundle | Unanswered:
    """Read and validate a bundle file, without applying an answer."""
    return _parse_file(_CONTENT.validate_json, read_private(path), path, "bundle")


def _parse_bundle(content: bytes, place: Path) -> Bundle:
    """Validate the text of a complete bundle that comes from no file; `place` is for errors."""
    return _parse_file(Bundle.model_validate_json, content, place, "bundle")


def _apply_answer(path: Path, bundle: Bundle | Unanswered, answer_path: Path) -> Bundle:
    """Update a bundle with the answer's certificate, unless its own is at least as new; save it if possible."""
    answer = _parse_file(Answer.model_validate_json, read_public(answer_path), answer_path, "answer")
    if isinstance(bundle, Bundle) and not _is_newer(answer.certificate, bundle.certificate):
        return bundle
    pair = KeyPair(bundle.key.encode(), answer.certificate.encode())
    known, signer = (path, bundle) if isinstance(bundle, Bundle) else (answer_path, answer)
    x509.require_matching(pair, signer.authority.encode(), (path, answer_path, known))
    complete = Bundle(quorate="client", key=bundle.key, **answer.model_dump(exclude={"quorate"}))
    with suppress(OSError):  # of a bundle on a read-only disk: the answer stays beside it
        write_atomically(path, to_json(complete), private=True)
    return complete


def _is_newer(certificate: str, other: str) -> bool:
    """Return whether the first PEM certificate became valid later than the other."""
    return x509.valid_from(certificate.encode()) > x509.valid_from(other.encode())


def _parse_file[T](validate: Callable[[bytes], T], content: bytes, path: Path, kind: str) -> T:
    """Validate a file's JSON content, and turn a validation error into a `DataError` that names the file."""
    try:
        return validate(content)
    except ValidationError as error:
        first = error.errors()[0]
        field = ".".join(str(part) for part in first["loc"] if part not in _KINDS)
        raise DataError(
            f"`{path}` is not a valid {kind}: {field + ': ' if field else ''}{first['msg'][:120]}",
            "copy the whole file again, or request a new one: quorate federation invite FOLDER NAME --renew;"
            " for a shared secret, NEW_NAME --members N",
        ) from error
