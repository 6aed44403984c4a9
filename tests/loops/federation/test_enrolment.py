from __future__ import annotations

import asyncio
from types import SimpleNamespace

from quorate.loops._federation.server import enrolment
from quorate.loops._federation.wire import Enrolled, Enrolment
from quorate.network.identity import provisioning, x509
from quorate.network.identity._shared_secrets import create_secret
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity


def test_a_place_is_given_away_half_a_minute_after_its_enrolment_and_its_last_contact(tmp_path, monkeypatch):
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(enrolment, "time", SimpleNamespace(monotonic=lambda: clock.now))
    provisioning.init(tmp_path / "net", "test", ["127.0.0.1"])
    secret = ClientIdentity.load(create_secret(tmp_path / "net", "fleet", None, 1, 1), "secret")
    contacts = {}
    enroller = enrolment.Enroller(ServerIdentity.load(tmp_path / "net"), lambda: contacts, print)

    def gets_in(time):
        clock.now = time
        request = Enrolment(request=x509.request().certificate.decode(), host="gpu")
        return isinstance(asyncio.run(enroller.enrol(secret.cert, request)), Enrolled)

    assert [gets_in(time) for time in (100, 129, 131)] == [True, False, True]
    contacts[0] = 200
    assert [gets_in(time) for time in (229, 231)] == [False, True]
