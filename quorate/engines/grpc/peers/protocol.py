"""The messages with which the server and its clients coordinate chunk downloads between clients.

A client reports in `Hello` the port at which it serves chunks. Only such a client receives or may send the messages in
this module. Chunks are numbered as in the request's header.
"""

from __future__ import annotations

from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field, IPvAnyAddress

from quorate.network.frames import Count, Digest, Id, MessageHeader

PORT = "peer port"
"""The name of the fact in `Hello` that holds the client's peer port; its value is 0 if the client only downloads."""
MIN_PORT = 1024
"""The lowest port that a client may report: lower ports are reserved for system services."""
MAX_REFUSED = 14_000
"""The maximum number of certificates in a `Refused` message."""

_Certificate = Annotated[str, Field(max_length=4096)]
_Chunks = Annotated[tuple[Count, ...], Field(max_length=1 << 17)]


class PortCredentials(BaseModel):
    """The proof that a peer port belongs to a client; see `credentials`.

    Args:
        authority: the certificate authority of the port, as PEM.
        certificate: the client's certificate.
        signature: signature of `authority`, made with the key of `certificate`.
    """

    model_config = ConfigDict(extra="forbid", frozen=True)

    authority: _Certificate
    certificate: _Certificate
    signature: Annotated[str, Field(pattern="^([0-9a-f]{2}){8,80}$")]


class Refused(MessageHeader):
    """The SHA-256 digests of the certificates whose owners must no longer be served.

    The server sends this message whenever the list changes, and when a client connects; the client then sends
    `PortOffer`.
    """

    kind = "refused"
    certificates: Annotated[tuple[Digest, ...], Field(max_length=MAX_REFUSED)]


class PortOffer(MessageHeader):
    """A client's notice that the server can check its port, and advertise it to other clients."""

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
    """The clients from which to download the chunks of the preceding request that the server does not send itself."""

    kind = "peers"
    id: Id
    peers: Annotated[tuple[Peer, ...], Field(max_length=64)]


class MissingChunks(MessageHeader):
    """A client's request to the server for chunks that no other client has delivered in time."""

    kind = "missing"
    id: Id
    chunks: _Chunks


class Downloaded(MessageHeader):
    """A client's report of the chunks received from other clients, and of the clients that sent corrupt chunks."""

    kind = "fetched"
    id: Id
    chunks: _Chunks
    wrong: Annotated[tuple[Count, ...], Field(max_length=64)] = ()


FROM_CLIENTS = (PortOffer, MissingChunks, Downloaded)
FROM_SERVERS = (Refused, Peers)
