"""A client's connections to the ports of other clients."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

import grpc

from quorate.core.settings import FederationSettings
from quorate.engines.grpc.peers.credentials import HOST
from quorate.engines.grpc.peers.download import ChunkNotHeld, PeerFailed
from quorate.engines.grpc.peers.port import METHOD, SERVICE
from quorate.engines.grpc.peers.protocol import Peer
from quorate.network.addresses import format_address
from quorate.network.channels import channel_options, is_task_cancelled, open_channel
from quorate.network.identity.credentials import ClientIdentity


class PeerChannels:
    """Connections to other clients, each opened when the first chunk is fetched from that client.

    Args:
        identity: this client's identity.
        peers: other clients by their number, whose credentials have been checked.
    """

    def __init__(self, identity: ClientIdentity, settings: FederationSettings, peers: Mapping[int, Peer]) -> None:
        self._identity, self._settings, self._peers = identity, settings, peers
        self._channels = dict[int, Any]()

    async def fetch(self, number: int, sha256: str) -> bytes:
        """Fetch a chunk from another client without verifying it; return b"" if that client is still waiting for it.

        Raises:
            ChunkNotHeld: if the other client does not have it.
            PeerFailed: if it can't be reached, or sends nothing.
        """
        if number not in self._channels:
            self._channels[number] = self._connect(self._peers[number])
        call = self._channels[number].unary_stream(f"/{SERVICE}/{METHOD}")(sha256.encode())
        try:
            content = await call.read()
        except grpc.aio.AioRpcError as error:
            if error.code() == grpc.StatusCode.NOT_FOUND:
                raise ChunkNotHeld from error
            raise PeerFailed(error.details()) from error
        except asyncio.CancelledError:  # gRPC raises it also if the other side has cancelled the call
            if is_task_cancelled():
                raise
            raise PeerFailed("the call was cancelled") from None
        finally:
            call.cancel()
        if content is grpc.aio.EOF:
            raise PeerFailed("it has sent nothing")
        return bytes(content)

    def _connect(self, peer: Peer) -> Any:
        """Open a direct gRPC channel to another client, trusting the certificate authority in its credentials."""
        address, authority = format_address(str(peer.host), peer.port), peer.credentials.authority.encode()
        options = channel_options(self._settings, direct=True)
        return open_channel(self._identity, address, options, server_name=HOST, authority=authority)

    async def close(self) -> None:
        """Close all connections."""
        for channel in self._channels.values():
            await channel.close()
