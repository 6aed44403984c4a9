from __future__ import annotations

import asyncio
import shutil
from types import SimpleNamespace

import pytest

from quorate.loops.federation.server import enrolment
from quorate.loops.federation.wire import Enrolled, Enrolment
from quorate.network.identity import client_registry, provisioning, x509
from quorate.network.identity.credentials import AccessDenied, ClientIdentity, ServerIdentity
from quorate.network.identity.shared_secrets import (
    NoPlace,
    create_secret,
    enrol_member,
    is_unlisted_member,
    restore_member,
    withdraw_secret,
)
from tests.loops.federation.server.stand_ins import Clock


def test_a_place_is_given_away_half_a_minute_after_its_enrolment_and_its_last_contact(tmp_path, monkeypatch, capsys):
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
    assert capsys.readouterr().out.count("a new worker was refused") == 2


@pytest.fixture
def enrol(tmp_path):
    """Return a function that enrols a member of two at the server `net`, or at its older `copy`."""
    provisioning.init(tmp_path / "net", "test", ["127.0.0.1"])
    secret = ClientIdentity.load(create_secret(tmp_path / "net", "fleet", None, 2, 1), "secret")
    shutil.copytree(tmp_path / "net", tmp_path / "copy")
    return lambda name, absent=(): enrol_member(tmp_path / name, secret.cert, x509.request().certificate, "gpu", absent)


def test_a_new_server_gives_running_members_free_places_and_can_revoke_them(enrol, tmp_path):
    first, second = (enrol("net").certificate for _ in range(2))
    newcomer = enrol("copy")
    restored = restore_member(tmp_path / "copy", first, [])
    assert (newcomer[:2], restored[:2]) == ((0, "gpu-1"), (1, "gpu-2"))
    assert ServerIdentity.load(tmp_path / "copy").authenticate_client(first) == restored[:2]
    with pytest.raises(NoPlace):
        restore_member(tmp_path / "copy", second, [])
    provisioning.revoke(tmp_path / "copy", restored.name)
    provisioning.invite(tmp_path / "net", "anna", tmp_path / "anna.json")
    certificates = (first, second, ClientIdentity.load(tmp_path / "anna.json").cert, b"")
    registry = ServerIdentity.load(tmp_path / "copy").registry
    assert [is_unlisted_member(registry, each) for each in certificates] == [False, True, False, False]
    withdraw_secret(tmp_path / "copy", "fleet")
    with pytest.raises(AccessDenied, match="withdrawn"):
        restore_member(tmp_path / "copy", second, [])


def test_after_its_secret_has_expired_a_member_returns_only_to_a_new_server(enrol, tmp_path, monkeypatch):
    displaced, *_ = (enrol("net", [0]) for _ in range(3))
    monkeypatch.setattr(client_registry, "has_expired", lambda _: True)
    with pytest.raises(AccessDenied, match="expired"):
        restore_member(tmp_path / "net", displaced.certificate, [1])
    assert restore_member(tmp_path / "copy", displaced.certificate, []) == displaced


def test_the_same_refusal_is_logged_once_a_minute(monkeypatch):
    clock = Clock(monkeypatch, enrolment)
    logged = []
    enroller = enrolment.Enroller(None, dict, lambda _: logged.append(clock.now))
    for now, text in ((100, "full"), (160, "full"), (161, "full"), (162, "expired"), (163, "expired")):
        clock.now = now
        enroller.log_refusal(text)
    assert logged == [100, 161, 162]
