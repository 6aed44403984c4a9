"""The server's side of the chunk exchange among clients: tracks which are reachable, and which hold each chunk."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

from quorate.core.errors import DataError, QuorateError
from quorate.core.log import Problem
from quorate.engines.grpc.broadcast import Broadcast
from quorate.engines.grpc.peers.addresses import Address, may_connect, remote_address
from quorate.engines.grpc.peers.credentials import HOST, require_client
from quorate.engines.grpc.peers.plan import plan
from quorate.engines.grpc.peers.protocol import (
    FROM_CLIENTS,
    MAX_REFUSED,
    MIN_PORT,
    PORT,
    Downloaded,
    MissingChunks,
    Peer,
    Peers,
    PortCredentials,
    PortOffer,
    Refused,
)
from quorate.engines.grpc.protocol import Note
from quorate.engines.grpc.stream import ClientStream
from quorate.network.background import start_task
from quorate.network.frames import MalformedMessage, MessageHeader
from quorate.network.identity import x509

_CHECK_SECONDS = 3.0  # for the connection to a client's port
REFUSAL_SECONDS = 0.5
"""Seconds between two checks for clients that must not be served any more."""
_ACCUSERS = 2  # clients that must report corrupt chunks before their source is dropped; one alone may be lying


@dataclass
class _Member:
    """A connected client that takes part in the exchange.

    Args:
        address: IP address that the client connected from; None if it is unknown.
        port: port on which the client serves chunks; 0 if it does not.
        certificate: SHA-256 of the client's certificate.
        credentials: credentials of the client's port, set once the port is known to be reachable.
    """

    stream: ClientStream
    address: Address | None
    port: int
    certificate: str
    credentials: PortCredentials | None = None
    check: asyncio.Task[None] | None = None


@dataclass
class PeerDirectory:
    """The server's registry of clients that exchange chunks with each other.

    Args:
        enabled: whether clients exchange chunks; if False, the server sends all chunks itself.
        log: callback that receives each event as a line of text.
    """

    enabled: bool
    log: Callable[[str], None]
    _members: dict[int, _Member] = field(default_factory=dict)
    _refused: tuple[str, ...] = ()
    _accusers: dict[int, set[int]] = field(default_factory=dict)

    def connect(self, number: int, stream: ClientStream, facts: Mapping[str, float], peer: str, pem: bytes) -> None:
        """Register a newly connected client, if it takes part in the chunk exchange.

        Args:
            facts: the facts in the client's `Hello`.
            peer: gRPC's peer string for the client's stream.
            pem: the client's certificate.
        """
        if not self.enabled or PORT not in facts:
            return
        port = facts[PORT]
        serves = port.is_integer() and MIN_PORT <= port <= 65535
        self._members[number] = _Member(stream, remote_address(peer), int(port) if serves else 0, x509.fingerprint(pem))
        stream.send(Refused(certificates=self._refused))

    def disconnect(self, number: int, stream: ClientStream) -> None:
        """Remove a client whose stream has ended, unless it has already reconnected on another stream."""
        member = self._members.get(number)
        if member is not None and member.stream is stream:
            del self._members[number]
            if member.check is not None:
                member.check.cancel()

    def allowed_messages(self, number: int) -> tuple[type[MessageHeader], ...]:
        """Return the chunk-exchange message types that a client may send; none if it does not take part."""
        return FROM_CLIENTS if number in self._members else ()

    def send(self, broadcast: Broadcast, streams: Mapping[int, ClientStream]) -> None:
        """Send a request to clients: some chunks directly, and for the rest a list of peers to download from."""
        for number, stream in streams.items():
            if number not in self._members:
                stream.send_request(broadcast)
        for local in (False, True):  # a loopback address is reached from there only
            members = {
                number: member
                for number, member in self._members.items()
                if local == (member.address is not None and member.address.is_loopback)
            }
            missing = {number: streams[number].missing_chunks(broadcast) for number in members if number in streams}
            held = {
                number: member.stream.held_chunks(broadcast)
                for number, member in members.items()
                if missing and member.credentials is not None and len(self._accusers.get(number, ())) < _ACCUSERS
            }
            for number, share in plan(missing, held).items():
                streams[number].send_request(broadcast, share.direct)
                if share.sources:
                    streams[number].send(self._build_peers_message(broadcast, share.sources))

    def _build_peers_message(self, broadcast: Broadcast, sources: Mapping[str, Sequence[int]]) -> Peers:
        """Build the `Peers` message that tells a client which chunks to download from which other clients."""
        chunks: dict[int, list[int]] = {}
        for sha256, numbers in sources.items():
            for number in numbers:
                chunks.setdefault(number, []).append(broadcast.numbers[sha256])
        peers = []
        for number, held in chunks.items():
            member = self._members[number]
            assert member.address is not None
            assert member.credentials is not None
            peers.append(
                Peer(
                    number=number,
                    host=member.address,
                    port=member.port,
                    credentials=member.credentials,
                    chunks=tuple(held),
                )
            )
        return Peers(id=broadcast.header.id, peers=tuple(peers))

    def handle(self, number: int, header: MessageHeader, authority: bytes) -> int:
        """Handle a client's chunk-exchange message, and return the bytes that it newly reports as received from peers.

        Args:
            authority: the federation's certificate.

        Raises:
            MalformedMessage: if the message is invalid.
        """
        member = self._members[number]
        if isinstance(header, PortOffer):
            self._check_port_offer(member, header.credentials, authority)
        elif isinstance(header, MissingChunks):
            member.stream.send_chunks(header.id, header.chunks)
        elif isinstance(header, Downloaded):
            for peer in header.wrong:
                self._record_corrupt_chunk(peer, number)
            return member.stream.mark_chunks_received(header.id, header.chunks)
        return 0

    def _record_corrupt_chunk(self, peer: int, number: int) -> None:
        """Record and log, once per pair, that client `number` has received a corrupt chunk from client `peer`."""
        accusers = self._accusers.get(peer, set())
        if peer in self._members and number not in accusers:
            self._accusers[peer] = accusers | {number}
            text = f"client {number} has received a chunk from client {peer} that does not match its SHA-256"
            self.log(Problem(text))

    def _check_port_offer(self, member: _Member, credentials: PortCredentials, authority: bytes) -> None:
        """Validate the credentials of a client's port, and start testing its reachability before advertising it."""
        try:
            require_client(credentials, authority)
            own = x509.fingerprint(credentials.certificate.encode()) == member.certificate
        except DataError as error:
            raise MalformedMessage(f"invalid credentials of its port: {error.problem}") from error
        if not own:
            raise MalformedMessage("credentials of another client's port")
        address = member.address
        if member.check is None and member.port and address is not None and may_connect(address, address):
            member.check = start_task(
                self._probe_port(member, address, credentials), "check of a peer's port", self.log
            )

    async def _probe_port(self, member: _Member, address: Address, credentials: PortCredentials) -> None:
        """Mark a client's port as reachable if a connection succeeds; otherwise notify the client."""
        if await is_reachable(address, member.port, credentials.authority):
            member.credentials = credentials
        else:
            why = f"other clients can't reach port {member.port} of this client, so it only downloads from them"
            member.stream.send(Note(text=why))

    @asynccontextmanager
    async def publishing_blocklist(self, find: Callable[[], Sequence[str]]) -> AsyncIterator[None]:
        """While the context lasts, keep all clients informed of the excluded clients that they must not serve.

        Args:
            find: returns the SHA-256 of the certificates of excluded clients; it may raise QuorateError.
        """
        if not self.enabled:
            yield
            return
        self._refresh_blocklist(find)
        task = start_task(self._poll_blocklist(find), "list of refused peers", self.log)
        try:
            yield
        finally:
            task.cancel()
            for member in self._members.values():
                if member.check is not None:
                    member.check.cancel()

    async def _poll_blocklist(self, find: Callable[[], Sequence[str]]) -> None:
        """Periodically refresh the list of excluded certificates, and send any change to the clients."""
        while True:
            await asyncio.sleep(REFUSAL_SECONDS)
            self._refresh_blocklist(find)

    def _refresh_blocklist(self, find: Callable[[], Sequence[str]]) -> None:
        """Send all clients the list of excluded certificates, if it has changed."""
        with suppress(QuorateError, OSError):  # of a registry that can't be read now
            refused = tuple(find())[-MAX_REFUSED:]
            if refused != self._refused:
                self._refused = refused
                for member in self._members.values():
                    member.stream.send(Refused(certificates=refused))


async def is_reachable(address: Address, port: int, authority: str) -> bool:
    """Return whether a client's port accepts connections; only a TLS handshake is performed.

    Args:
        authority: the port's certificate authority, as PEM.
    """
    try:
        context = ssl.create_default_context(cadata=authority)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.set_alpn_protocols(["h2"])
        async with asyncio.timeout(_CHECK_SECONDS):
            _, writer = await asyncio.open_connection(str(address), port, ssl=context, server_hostname=HOST)
    except (OSError, ValueError, TimeoutError):
        return False
    writer.transport.abort()
    return True
