"""Volunteers who come, contribute and leave, on a server with three places that is stopped and resumed meanwhile."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest

from quorate.core.errors import RunError
from quorate.engines.grpc.server_storage import StoredReply
from quorate.network.identity import provisioning, x509
from quorate.volunteers import credits
from quorate.volunteers.enrolment import Enroller
from quorate.volunteers.messages import Enrolment
from quorate.volunteers.places import VolunteerPlaces
from tests.engines.federation_lab import ScriptedClient, run
from tests.engines.grpc.stage import LIKE, TIMEOUT, request, stage

FORGED = "it is forged"


class Visitor:
    """A volunteer with one connection, and its keys."""

    def __init__(self, name):
        self.name, self.key, self.certificates = name, x509.request(), []

    async def visit(self, lab, enroller, samples):
        """Enrol, reply to one request, and leave."""
        asked = Enrolment(name=self.name, requests=[self.key.certificate.decode()], certificates=self.certificates)
        enrolled = await asyncio.to_thread(enroller.enrol, f"192.0.2.{hash(self.name) % 250}", asked)
        (own,) = enrolled.certificates
        self.certificates = [own.certificate]
        client = ScriptedClient(lab, 0)
        client.identity = replace(client.identity, key=self.key.key, cert=own.certificate.encode(), number=own.number)
        async with client:
            await client.connect()
            asked = await client.request()
            numbers = {"samples": samples, "steps": 1.0, "loss": 1.0}
            await client.reply(asked, LIKE, numbers=numbers)
            session = lab.servers[0].sessions.clients[own.number]
            while session.last_accepted is None and session.excluded is None:
                await asyncio.sleep(0.005)
        while session.stream is not None or session.request is not None:
            await asyncio.sleep(0.005)


async def program(server):
    """Commit after every third accepted reply; one of 13 samples is forged."""
    done, _ = server.restore({"parameters": LIKE})
    held, round = list(server.accepted()), 100 * done
    while True:
        round += 1
        if present := server.present():
            server.ask(present, request(round))
        reply = await server.reply(server.now() + TIMEOUT / 10)
        if not isinstance(reply, StoredReply):
            await server.arrivals(server.now() + TIMEOUT / 10)
        elif reply.numbers["samples"] == 13:
            server.refuse(reply, FORGED, malicious=True, final=True)
        else:
            server.accept(reply)
            held.append(reply)
        if len(held) >= 3:
            done += 1
            server.commit(done, 1.0, {"parameters": LIKE}, held)
            held = []


def table(server, volunteers):
    """Return samples and state of all volunteers by name."""
    rows = credits.rows(volunteers, server.status().clients, server.samples(), server.places.exclusions())
    assert sum(row.share for row in rows) == pytest.approx(1)
    return {row.name: (row.samples, row.reason or row.state) for row in rows}


@pytest.mark.slow
def test_credits_and_exclusions_survive_places_and_restarts(tmp_path):
    provisioning.init(tmp_path / "identities", hosts=["127.0.0.1:9"], port=9)
    provisioning.invite(tmp_path / "identities", "c0", tmp_path / "c0.json")
    visitors, forger, expected = [Visitor(f"v{each}") for each in range(8)], Visitor("forger"), {}

    async def serve(visits):
        async with stage(tmp_path, tmp_path / "identities", program, absence="absence = 0") as it:
            (server,) = it.servers
            enroller = Enroller(tmp_path / "identities", 3, VolunteerPlaces(server, hold=0.0))
            server.participant = enroller.register.participant
            for visitor, samples in visits:
                await visitor.visit(it, enroller, float(samples))
                if samples != 13:
                    expected[visitor.name] = (expected.get(visitor.name, (0,))[0] + samples, "away")
            expected["forger"] = (0, FORGED)
            assert table(server, enroller.register.volunteers) == expected
            with pytest.raises(RunError, match=f"excluded: {FORGED}"):
                await forger.visit(it, enroller, 1.0)

    run(lambda: serve([(visitors[0], 1), (forger, 13), *((each, 10) for each in visitors)]))
    run(lambda: serve([(each, 100) for each in visitors[::-2]]))
    run(lambda: serve([]))
    assert sum(samples for samples, _ in expected.values()) == 481
