"""Federations whose clients exchange chunks, over TLS on loopback."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
import torch

from quorate.engines.grpc import server as grpc_engine
from quorate.engines.grpc.peers import directory
from quorate.engines.grpc.peers import port as ports
from quorate.engines.grpc.peers.protocol import FROM_SERVERS, PORT, Refused
from quorate.engines.grpc.protocol import Ready, make_hello
from quorate.network.frames import unframe
from quorate.network.identity import provisioning
from quorate.network.identity.credentials import ClientIdentity
from quorate.network.identity.x509 import fingerprint
from quorate.runs.federation.agreement import fingerprints
from tests.engines.federation_lab import ScriptedClient, create_identities, lab, recipe, run

D = 4810  # parameters of the digits model
COPY = 4 * D


@pytest.fixture(autouse=True)
def _short_shutdown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(grpc_engine, "_RECONNECT_SECONDS", 0.3)
    monkeypatch.setattr(grpc_engine, "_DELIVERY_SECONDS", 0.3)


def exchanging(clients: int, rounds: int, peers: str = "true"):
    """Return a recipe whose model has 19 chunks."""
    return recipe(
        workers=f"workers = {clients}",
        cohort=f"cohort = {clients}",
        rounds=f"rounds = {rounds}",
        quorum=f"quorum = {clients}",
        stall=f"stall = 10.0\nchunk = 1024\npeers = {peers}",
    )


@pytest.mark.slow
def test_the_server_sends_less_than_half_of_what_its_clients_receive(tmp_path, monkeypatch):
    # Rounds don't wait for the check of the clients' ports, which takes several rounds on a busy machine.
    monkeypatch.setattr(directory, "is_reachable", AsyncMock(return_value=True))

    async def main() -> None:
        async with lab(tmp_path, exchanging(6, 4), create_identities(tmp_path, 6)) as it:
            clients = [it.join(number) for number in range(6)]
            await it.server
            status = it.servers[0].status()
            await asyncio.gather(*clients)
        # The first request may leave before any client has offered its port; the server then sends five more copies.
        received = status.bytes_down + status.bytes_from_peers
        assert received >= 6 * 4 * COPY
        assert status.bytes_down < received / 2

    run(main)


@pytest.mark.slow
def test_wrong_chunks_are_never_used_and_the_server_learns_who_sends_them(tmp_path, monkeypatch):
    async def result(folder: Path, peers: str) -> tuple[str, list[str]]:
        folder.mkdir()
        async with lab(folder, exchanging(3, 2, peers), create_identities(folder, 3)) as it:
            clients = [it.join(number) for number in range(3)]
            parameters = (await it.server)["parameters_sha256"]
            await asyncio.gather(*clients)
            assert it.servers[0].status().bytes_from_peers == 0
            return parameters, it.log

    monkeypatch.setattr(ports, "_read_verified_chunk", lambda location, sha256: b"x" * location.count)
    parameters, log = run(lambda: result(tmp_path / "lying", "true"))
    assert any("has received a chunk from client" in line for line in log)
    assert run(lambda: result(tmp_path / "without", "false"))[0] == parameters


@pytest.mark.slow
def test_clients_that_report_no_peer_port_take_part(tmp_path):
    async def main() -> None:
        async with lab(tmp_path, exchanging(3, 2), create_identities(tmp_path, 3)) as it:
            others = [it.join(number) for number in range(2)]
            async with ScriptedClient(it, 2) as old:  # fails at any message that such a client does not know
                await old.connect()
                for _ in range(2):
                    await old.reply(await old.request(), torch.zeros(D))
                await old.decline_requests()
                await it.server
            await asyncio.gather(*others)
            status = it.servers[0].status()
        assert status.clients[2].bytes_from_peers == 0
        assert status.clients[2].rounds == 2

    run(main)


@pytest.mark.integration
def test_revoked_certificates_are_pushed_to_connected_clients(tmp_path):
    identities = create_identities(tmp_path, 3)

    async def main() -> None:
        async with lab(tmp_path, exchanging(3, 2), identities) as it, ScriptedClient(it, 0) as client:
            facts = {"samples": 9.0, PORT: 0.0}
            await client.send(make_hello(facts | fingerprints(it.recipe)))
            await client.call.read()  # `Welcome`
            await client.send(Ready(held=(), busy=None))
            assert unframe(await client.call.read(), FROM_SERVERS)[0] == Refused(certificates=())
            provisioning.revoke(identities, "c1")
            revoked = fingerprint(ClientIdentity.load(tmp_path / "c1.json").cert)
            message = await asyncio.wait_for(client.call.read(), 20)
            assert unframe(message, FROM_SERVERS)[0] == Refused(certificates=(revoked,))

    run(main)
