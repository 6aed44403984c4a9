"""The messages between a federation's server and an auditor, on a stream that the auditor opens.

The server begins with `AnnouncedTask`. The auditor loads the task, and sends `Hello` and `AuditorHello`; the server
answers `Welcome` or `Refusal`. Then each `AuditRequest` is followed by `AuditChunk`s, and answered by a `Verdict`.
"""

from __future__ import annotations

from typing import Annotated, Any

from pydantic import Field

from quorate.network.frames import Count, Digest, MessageHeader, Numbers, Specs

METHOD = "Audit"


class AnnouncedTask(MessageHeader):
    """The task settings that the server has agreed with its clients, such as a table's columns."""

    kind = "task"
    settled: dict[str, Any]


class AuditorHello(MessageHeader):
    """The tolerance in the auditor's recipe, and the public keys of its clients, by client number."""

    kind = "auditor"
    tolerance: float
    identities: dict[Count, Digest]


class AuditRequest(MessageHeader):
    """A masked upload to recompute; the bytes of the client's request follow, and then those of the upload.

    Args:
        transcript: The digest of the keys and shares that the client has exchanged with its neighbours, if any.
    """

    kind = "audit"
    client: Count
    round: Count
    request_numbers: Numbers
    request_tensors: Specs
    upload_numbers: Numbers
    upload_tensors: Specs
    transcript: Annotated[str, Field(pattern="^([0-9a-f]{64})?$")]


class AuditChunk(MessageHeader):
    """The next bytes of the tensors that an `AuditRequest` declares."""

    kind = "bytes"


class Verdict(MessageHeader):
    """An auditor's answer about an upload: only whether it is confirmed."""

    kind = "judged"
    confirmed: bool
