"""When the server takes a client for disconnected."""

from __future__ import annotations

import asyncio

import pytest

from quorate.engines.grpc.protocol import Heartbeat
from quorate.federated import ClientFailure
from tests.engines.federation_lab import ScriptedClient, create_identities, run
from tests.engines.grpc.stage import connected, request, stage


@pytest.fixture(scope="module")
def identities(tmp_path_factory):
    return create_identities(tmp_path_factory.mktemp("identities"), 3)


@pytest.mark.integration
def test_a_frozen_client_is_waited_for_as_long_as_keepalive_and_absence_say(tmp_path, identities):
    async def act(server):
        await connected(server, 0)
        server.ask([0], request(0))
        return await server.reply()

    async def main():
        changes = {"keepalive": "keepalive = 0.1", "absence": "absence = 0.2"}
        async with stage(tmp_path, identities, act, **changes) as it, ScriptedClient(it, 0) as client:
            await client.connect()
            await client.send(Heartbeat(interval=0.1))  # and then nothing, though the connection stays open
            assert await it.server == ClientFailure(0, 0, "it was disconnected for 0.2 seconds")
            assert "client 0 `c0` is disconnected: nothing has arrived from it for 0.2 seconds" in it.log
            assert await client.refusal() == (
                "this client was disconnected: nothing has arrived from it for 0.2 seconds"
            )

    run(main)


@pytest.mark.integration
def test_client_heartbeat_interval_may_exceed_the_server_keepalive(tmp_path, identities):
    async def act(server):
        await connected(server, 0)
        server.ask([0], request(0))
        return await server.reply(server.now() + 1)

    async def main():
        changes = {"keepalive": "keepalive = 0.1", "absence": "absence = 0.0"}
        async with stage(tmp_path, identities, act, **changes) as it, ScriptedClient(it, 0) as client:
            await client.connect()
            while not it.server.done():
                await client.send(Heartbeat(interval=5))
                await asyncio.sleep(0.4)
            assert await it.server is None

    run(main)
