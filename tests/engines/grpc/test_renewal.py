from __future__ import annotations

import asyncio
import datetime
import json
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from functools import wraps

import pytest

from quorate.core.errors import DataError
from quorate.core.log import Problem
from quorate.core.settings import FederationSettings
from quorate.engines.grpc import listener, questions, renewal
from quorate.engines.grpc.questions import Answer, Question
from quorate.network.identity import client_registry, expiry, provisioning, x509
from quorate.network.identity.credentials import AccessDenied, ClientIdentity, ServerIdentity

SETTINGS = FederationSettings()


def in_a_loop(test):
    """Run a coroutine as a test."""

    @wraps(test)
    def run(**fixtures):
        asyncio.run(test(**fixtures))

    return run


def issued(monkeypatch, days_ago, act):
    """Do something as if it were so many days ago."""
    with monkeypatch.context() as then:
        before = x509.now() - datetime.timedelta(days=days_ago)
        then.setattr(x509, "now", lambda: before)
        return act()


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """A federation whose client `north` has a certificate for 30 days, of which 5 are left."""
    provisioning.init(tmp_path / "federation", "ours")
    issued(monkeypatch, 25, lambda: provisioning.invite(tmp_path / "federation", "north", days=30))
    return tmp_path / "federation"


@asynccontextmanager
async def served(folder):
    """Serve questions, and yield the identity of `north` with the server's port."""
    identity = ServerIdentity.load(folder)

    async def serve(_, context):
        pass

    reply = lambda number, question: Answer(state="settled")  # noqa: E731
    async with listener.listening(serve, 1, identity, SETTINGS, "127.0.0.1:0", reply) as port:
        client = ClientIdentity.load(folder / "invitations" / "north.json")
        client.addresses = (f"127.0.0.1:{port}",)
        yield client


@asynccontextmanager
async def kept_valid(client, log):
    keeping = asyncio.create_task(renewal.keep_valid(client, SETTINGS, log.append))
    try:
        yield
    finally:
        keeping.cancel()
        with suppress(asyncio.CancelledError):
            await keeping


async def until(condition):
    async with asyncio.timeout(30):
        while not condition():
            await asyncio.sleep(0.01)


@in_a_loop
async def test_a_certificate_that_ends_soon_is_renewed_over_the_connection(folder):
    log = []
    async with served(folder) as client:
        before = client.cert
        async with kept_valid(client, log):
            await until(lambda: log)
        assert log == [f"the certificate of `north` is renewed: it {expiry.describe_expiry(x509.expires(client.cert))}"]
        assert expiry.days_left(x509.expires(client.cert)) == pytest.approx(30, abs=0.1)
        assert ClientIdentity.load(client.bundle) == client
        server = ServerIdentity.load(folder)
        assert [server.authenticate_client(pem) for pem in (before, client.cert)] == [(0, "north")] * 2
        assert await questions.ask(client, Question(own=()), SETTINGS) == Answer(state="settled")
        provisioning.revoke(folder, "north")
        for pem in (before, client.cert):
            with pytest.raises(AccessDenied, match="is revoked"):
                server.authenticate_client(pem)


@pytest.mark.slow
@in_a_loop
async def test_a_client_outlives_its_first_certificate(folder):
    provisioning.invite(folder, "north", renew=True, days=4 / 86_400)
    log = []
    async with served(folder) as client:
        first = x509.expires(client.cert)
        async with kept_valid(client, log):
            await until(lambda: x509.now() > first)
            assert await questions.ask(client, Question(own=()), SETTINGS) == Answer(state="settled")


@in_a_loop
async def test_where_the_authority_s_key_is_elsewhere_the_client_is_told_what_to_type(folder, monkeypatch):
    (folder / "ca.key").unlink()
    monkeypatch.setattr(renewal, "_INTERVAL", 0.01)
    log = []
    async with served(folder) as client, kept_valid(client, log):
        for later in (0, 4, 6):
            said, moment = len(log), x509.now() + datetime.timedelta(days=later)
            monkeypatch.setattr(x509, "now", lambda moment=moment: moment)
            await until(lambda said=said: len(log) > said)
    assert all(isinstance(each, Problem) for each in log)
    how = f"type `quorate federation request north --out {client.bundle}`, and send the request to the operator"
    assert [each.endswith(how) for each in log] == [True] * 3
    assert [
        part in each for part, each in zip(("in 5 days and can't be", "in 1 day and", "expired on"), log, strict=True)
    ]
    assert "can't be renewed by the server: the certificate authority's key is not in the federation's folder" in log[0]


@in_a_loop
async def test_running_client_loads_a_renewed_certificate_from_disk(folder, monkeypatch):
    monkeypatch.setattr(renewal, "_INTERVAL", 0.01)
    client = ClientIdentity.load(folder / "invitations" / "north.json")
    client.addresses, before = (), client.cert
    async with kept_valid(client, []):
        provisioning.invite(folder, "north", renew=True, request=x509.request(client.key).certificate)
        await until(lambda: client.cert != before)
    assert ServerIdentity.load(folder).authenticate_client(client.cert) == (0, "north")


def test_a_client_that_asks_again_gets_the_same_certificate(folder):
    client = ClientIdentity.load(folder / "invitations" / "north.json")
    presented = client.cert
    first, again = (
        provisioning.renew_client(folder, presented, x509.request(client.key).certificate) for _ in range(2)
    )
    other = provisioning.renew_client(folder, presented, x509.request().certificate)
    assert first == again != other
    server = ServerIdentity.load(folder)
    assert [server.authenticate_client(pem) for pem in (presented, other)] == [(0, "north")] * 2


def test_each_process_uses_the_certificate_that_another_one_has_renewed(folder, tmp_path):
    bundle = tmp_path / "north.json"
    bundle.touch(mode=0o600)
    bundle.write_bytes((folder / "invitations" / "north.json").read_bytes())
    one, two = ClientIdentity.load(bundle), ClientIdentity.load(bundle)
    moved = replace(two, addresses=("new.example.org:9092",))
    one.renew(provisioning.renew_client(folder, one.cert, x509.request(one.key).certificate))
    assert one.cert == two.cert == moved.cert
    assert expiry.days_left(x509.expires(two.cert)) > 29
    bundle.write_text("damaged")
    assert two.cert == one.cert


def test_revoked_and_replaced_clients_get_no_certificate(folder):
    client = ClientIdentity.load(folder / "invitations" / "north.json")
    request = x509.request(client.key).certificate
    provisioning.enrol(folder, {0: ("another", x509.request().certificate)})
    with pytest.raises(AccessDenied, match="or has been replaced"):
        provisioning.renew_client(folder, client.cert, request)
    provisioning.invite(folder, "south")
    south = ClientIdentity.load(folder / "invitations" / "south.json")
    provisioning.revoke(folder, "south")
    with pytest.raises(AccessDenied, match=r"`south` .* is revoked"):
        provisioning.renew_client(folder, south.cert, request)
    assert json.loads((folder / client_registry.FILE).read_text())["clients"][0]["former"] is None


def test_a_certificate_ends_no_later_than_its_authority(folder, monkeypatch):
    later = x509.now() + datetime.timedelta(days=3649.5)
    monkeypatch.setattr(x509, "now", lambda: later)
    provisioning.invite(folder, "north", renew=True)
    client = ClientIdentity.load(folder / "invitations" / "north.json")
    with pytest.raises(DataError, match=r"the federation's authority expires on .*, too"):
        provisioning.renew_client(folder, client.cert, x509.request(client.key).certificate)
