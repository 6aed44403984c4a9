"""The messages by which clients and server arrange that clients download chunks from each other.

A client reports in `Hello` the port at which it serves chunks. Only such a client is sent, or may send, what is here.
Chunks are numbered as in the request's header.
"""

from __future__ import annotations

from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field, IPvAnyAddress

from quorate.network.frames import Count, Digest, Id, MessageHeader

PORT = "peer port"
"""The name of the fact in `Hello`; 0 if the client only downloads."""
MIN_PORT = 1024
"""The lowest port that a client may report: those below belong to a machine's services."""
MAX_REFUSED = 14_000
"""Certificates that fit into a message."""

_Certificate = Annotated[str, Field(max_length=4096)]
_Chunks = Annotated[tuple[Count, ...], Field(max_length=1 << 17)]


class PortCredentials(BaseModel):
    """The proof that a port is a client's; see `credentials`.

    Args:
        authority: the certificate authority of the port, as PEM.
        certificate: the client's.
        signature: of `authority`, by the key of `certificate`.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    authority: _Certificate
    certificate: _Certificate
    signature: Annotated[str, Field(pattern="^([0-9a-f]{2}){8,80}$")]


class Refused(MessageHeader):
    """The SHA-256 of the certificates whose owners must not be served any more.

    The server sends it when a client connects, which then sends `PortOffer`, and whenever there is a change.
    """

    kind = "refused"
    certificates: Annotated[tuple[Digest, ...], Field(max_length=MAX_REFUSED)]


class PortOffer(MessageHeader):
    """A client's port can be checked, and named to others."""

    kind = "port"
    credentials: PortCredentials


class Peer(BaseModel):
    """A client that has some of a request's chunks, or is being sent them."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    number: Count
    host: IPvAnyAddress
    port: Annotated[int, Field(ge=MIN_PORT, le=65535)]
    credentials: PortCredentials
    chunks: _Chunks


class Peers(MessageHeader):
    """The chunks of the request before this message that the server does not send, and who has them."""

    kind = "peers"
    id: Id
    peers: Annotated[tuple[Peer, ...], Field(max_length=64)]


class MissingChunks(MessageHeader):
    """No other client has sent these chunks in time: the server must."""

    kind = "missing"
    id: Id
    chunks: _Chunks


class Downloaded(MessageHeader):
    """The chunks that other clients have sent, and the numbers of clients that have sent wrong ones."""

    kind = "fetched"
    id: Id
    chunks: _Chunks
    wrong: Annotated[tuple[Count, ...], Field(max_length=64)] = ()


FROM_CLIENTS = (PortOffer, MissingChunks, Downloaded)
FROM_SERVERS = (Refused, Peers)
