"""A client's port and connections to it, over TLS on loopback."""

from __future__ import annotations

import asyncio

import pytest

from quorate.core.settings import FederationSettings
from quorate.engines.grpc.peers import port as ports
from quorate.engines.grpc.peers.channels import PeerChannels
from quorate.engines.grpc.peers.directory import is_reachable
from quorate.engines.grpc.peers.download import ChunkNotHeld, PeerFailed
from quorate.network.identity import x509
from tests.engines.grpc.peers.network import LOCAL, broadcast, client, content, partial, serving

REQUEST = broadcast(3)
FIRST, SECOND, THIRD = REQUEST.numbers


def test_a_port_serves_its_chunks_to_clients_of_the_federation_and_nothing_else(tmp_path, monkeypatch):
    monkeypatch.setattr(ports, "PATIENCE", 0.1)
    request = partial(tmp_path, REQUEST, [FIRST])

    async def main() -> None:
        async with serving(0, request) as (port, peer):
            own = client(1)
            channels = PeerChannels(own, FederationSettings(), {0: peer})
            assert await channels.fetch(0, FIRST) == content(REQUEST, FIRST)
            assert await channels.fetch(0, SECOND) == b""
            for strange in ("0" * 64, "../reply", ""):
                with pytest.raises(ChunkNotHeld):
                    await channels.fetch(0, strange)
            port.stop_receiving()
            with pytest.raises(ChunkNotHeld):
                await channels.fetch(0, SECOND)
            port.refused = {x509.fingerprint(own.cert)}
            with pytest.raises(PeerFailed, match="excluded"):
                await channels.fetch(0, FIRST)
            stranger = client(2, x509.authority("theirs", 30))
            theirs = PeerChannels(stranger, FederationSettings(), {0: peer})
            with pytest.raises(PeerFailed):
                await theirs.fetch(0, FIRST)
            await channels.close()
            await theirs.close()

    asyncio.run(main())


def test_a_chunk_that_arrives_is_sent_to_those_who_wait(tmp_path):
    request = partial(tmp_path, REQUEST)

    async def main() -> None:
        async with serving(0, request) as (port, peer):
            channels = PeerChannels(client(1), FederationSettings(), {0: peer})
            waiting = asyncio.create_task(channels.fetch(0, THIRD))
            await asyncio.sleep(0.1)
            request.add(THIRD, memoryview(content(REQUEST, THIRD)))
            port.chunk_arrived()
            assert await waiting == content(REQUEST, THIRD)
            await channels.close()

    asyncio.run(main())


def test_a_chunk_that_is_damaged_on_the_disk_is_not_sent(tmp_path):
    request = partial(tmp_path, REQUEST, [FIRST])
    location = request.location(FIRST)
    location.path.write_bytes(b"x" * location.count)

    async def main() -> None:
        async with serving(0, request) as (_, peer):
            channels = PeerChannels(client(1), FederationSettings(), {0: peer})
            with pytest.raises(ChunkNotHeld):
                await channels.fetch(0, FIRST)
            await channels.close()

    asyncio.run(main())


def test_port_is_reachable_only_with_its_own_authority(tmp_path):
    async def main() -> None:
        async with serving(0, partial(tmp_path, REQUEST)) as (_, peer):
            assert await is_reachable(LOCAL, peer.port, peer.credentials.authority)
            other = x509.authority("c0", 30).certificate.decode()
            assert not await is_reachable(LOCAL, peer.port, other)
            assert not await is_reachable(LOCAL, peer.port, "no certificate")

    asyncio.run(main())
