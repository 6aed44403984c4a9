"""The claim: a worker's signed commitment to a finished training run, made before any challenge.

It contains the root of a Merkle tree over the digests of all checkpoints, so that none can be changed once the
challenge is known. It also contains the training settings, which the verifier compares with its own.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from quorate.core.digests import digest_of_json
from quorate.core.errors import DataError
from quorate.core.files import read_bounded, write_atomically
from quorate.core.prng import Rand
from quorate.proofs.determinism import Determinism

FORMAT = 1
FILE = "claim.json"
_MAX_BYTES = 1 << 20
MAX_CHECKPOINTS = 1 << 24

Digest = Annotated[str, Field(pattern="^[0-9a-f]{64}$")]
Signature = Annotated[str, Field(pattern="^[0-9a-f]{128}$")]
Nonce = Annotated[str, Field(pattern="^([0-9a-f]{2}){0,64}$")]
Version = Annotated[str, Field(pattern="^[0-9a-z.+]{0,40}$", exclude_if=lambda value: not value)]


class Document(BaseModel):
    """A JSON document of a proof; unknown keys and values of other types are errors."""

    model_config = ConfigDict(extra="forbid", frozen=True, strict=True, ser_json_inf_nan="constants")

    def to_json(self) -> bytes:
        """Return the document as indented JSON."""
        return self.model_dump_json(indent=1).encode() + b"\n"


class Platform(Document):
    """The determinism class of the worker's machine: the properties that determine its floating-point rounding.

    Args:
        torch: version of torch.
        machine: architecture of the processor.
        vectors: the processor's vector instructions that torch uses.
        device: "cpu" or the name of a GPU.
        threads: number of torch's threads.
        arithmetic: digest of a short calculation; "" if the proof does not record it.
    """

    torch: str = Field(max_length=200)
    machine: str = Field(max_length=200)
    vectors: str = Field(max_length=200)
    device: str = Field(max_length=200)
    threads: int = Field(ge=1, le=1 << 10)  # a verifier starts as many
    arithmetic: str = Field(default="", max_length=200, exclude_if=lambda value: not value)


class Job(Document):
    """The specification of the training run that the worker and the verifier have agreed on.

    Args:
        nonce: hexadecimal digits that the verifier has drawn for this training and this worker; "" without a nonce.
        declared: the settings of the training, by name.
        data: the Merkle root of the training samples.
        samples: number of training samples.
        steps: number of training steps.
        every: steps between two checkpoints.
    """

    nonce: Nonce
    declared: dict[str, Any]
    data: Digest
    samples: int = Field(ge=1)
    steps: int = Field(ge=1)
    every: int = Field(ge=1)

    @property
    def rand(self) -> Rand:
        """The random stream of the whole training, including initial weights and the order of the data.

        It follows from the job, so that the worker can't choose it. `every` has no effect on it, because the worker is
        free to choose how often it takes checkpoints.
        """
        agreed = digest_of_json(self.model_dump(mode="json", exclude={"every"}))
        return Rand(int.from_bytes(hashlib.sha256(b"quorate proof of training\0" + agreed).digest()[:8], "big") >> 2)

    @property
    def checkpoints(self) -> int:
        """The number of checkpoints: before the first step, after every `every` steps, and after the last step."""
        return -(-self.steps // self.every) + 1

    def checkpoint_step(self, number: int) -> int:
        """Return the number of steps done at a checkpoint."""
        return min(number * self.every, self.steps)


class Claim(Document):
    """A worker's signed commitment to a training run.

    Args:
        format: version of the file format.
        job: the specification of the training run.
        platform: the determinism class in which it ran.
        root: root of the Merkle tree over the checkpoints.
        worker: the worker's public key.
        signature: the worker's signature of all other fields.
        quorate: The version that has recorded the training; "" if the proof names none.
    """

    format: Literal[1] = 1
    job: Job
    platform: Platform
    root: Digest
    worker: Digest
    signature: Signature
    quorate: Version = ""

    def signing_payload(self) -> bytes:
        """Return the bytes that the worker signs: the digest of all fields except the signature."""
        return digest_of_json(self.model_dump(mode="json", exclude={"signature"}))

    @property
    def determinism(self) -> Determinism:
        """The determinism class in which the training ran."""
        return Determinism(**self.platform.model_dump())

    @property
    def id(self) -> str:
        """The digest by which other documents refer to this claim."""
        return digest_of_json(self.model_dump(mode="json")).hex()


def read_document[DocumentType: Document](
    path: Path, kind: type[DocumentType], max_bytes: int = _MAX_BYTES
) -> DocumentType:
    """Read a document of a proof from an untrusted source.

    Raises:
        DataError: naming the file and the invalid field.
    """
    content = read_bounded(path, max_bytes, "document of a proof")
    return parse_document(content, kind, f"`{path}`")


def parse_document[DocumentType: Document](content: bytes, kind: type[DocumentType], name: str) -> DocumentType:
    """Parse a document from its text; see `read_document`.

    Args:
        name: name of the document, for error messages.
    """
    try:
        value = json.loads(content)
        if isinstance(value, dict) and value.get("format", FORMAT) != FORMAT:
            raise DataError(
                f"{name} is of format {value['format']!r:.40}, but this version supports {FORMAT}", "update quorate"
            )
        return kind.model_validate_json(content)
    except ValidationError as error:
        first = error.errors()[0]
        where = ".".join(str(part) for part in first["loc"])[:120]
        raise DataError(
            f"{name} is not a valid {kind.__name__.lower()}: {where + ': ' if where else ''}{first['msg'][:200]}"
        ) from error
    except (ValueError, RecursionError) as error:
        raise DataError(f"{name} is not valid JSON: {str(error)[:200]}") from error


def write_document(path: Path, document: Document) -> None:
    """Write a document atomically."""
    write_atomically(path, document.to_json())


def differing_settings(claimed: Mapping[str, Any], expected: Mapping[str, Any]) -> list[str]:
    """Return a message for each setting that differs, e.g. "`lr` is 1e-09, not 0.1"."""
    messages = []
    for name in sorted({*claimed, *expected}):
        if name not in claimed:
            messages.append(f"`{name}` is missing")
        elif name not in expected:
            messages.append(f"`{name}` is unknown")
        elif digest_of_json(claimed[name]) != digest_of_json(expected[name]):
            messages.append(f"`{name}` is {_abbreviate_json(claimed[name])}, not {_abbreviate_json(expected[name])}")
    return messages


def _abbreviate_json(value: Any) -> str:
    """Format a value as JSON, truncated to 80 characters."""
    text = json.dumps(value)
    return text if len(text) <= 80 else f"{text[:77]}..."
