from __future__ import annotations

import json
import stat

import pytest
from cryptography import x509 as standard

from quorate.core.errors import DataError, QuorateError
from quorate.network.identity import bundles, provisioning, x509
from quorate.network.identity.credentials import ClientIdentity, ServerIdentity


@pytest.fixture
def folder(tmp_path):
    """A federation, without clients."""
    provisioning.init(tmp_path / "federation", "ours")
    return tmp_path / "federation"


@pytest.fixture
def north(tmp_path):
    """The bundle of a client that has made a request."""
    bundles.request(tmp_path / "north.json", "north")
    return tmp_path / "north.json"


def answer(folder, bundle, **settings):
    """Have the authority answer a bundle's request, and put the answer beside it."""
    invitation = provisioning.invite(folder, "north", request=bundle.with_suffix(".csr").read_bytes(), **settings)
    bundles.answer_path(bundle).write_bytes(invitation.bundle.read_bytes())
    return invitation


def test_a_client_joins_though_its_key_never_leaves_its_machine(folder, north):
    key = json.loads(north.read_text())["key"]
    invitation = answer(folder, north)
    identity = ClientIdentity.load(north)
    assert ServerIdentity.load(folder).authenticate_client(identity.cert) == (0, "north")
    assert (identity.key.decode(), x509.fingerprint(identity.cert)) == (key, invitation.fingerprint)
    assert stat.S_IMODE(north.stat().st_mode) == 0o600
    bundles.answer_path(north).unlink()
    assert ClientIdentity.load(north) == identity
    for sent in (north.with_suffix(".csr"), *folder.rglob("*")):
        assert sent.is_dir() or key.encode() not in sent.read_bytes()
    assert b"PRIVATE" not in invitation.bundle.read_bytes()


def test_request_is_a_valid_csr_with_a_stable_fingerprint(tmp_path):
    sent, fingerprint = bundles.request(tmp_path / "north.json", "north")
    assert standard.load_pem_x509_csr(sent.read_bytes()).is_signature_valid
    assert bundles.request(tmp_path / "north.json", "north") == (sent, fingerprint)
    assert bundles.request(tmp_path / "south.json", "south")[1] != fingerprint


def test_a_bundle_without_an_answer_says_where_it_is_expected(north):
    with pytest.raises(
        DataError, match=r"has no certificate yet: .*\nhint: put the answer in the same folder, as .*north\.answer"
    ):
        ClientIdentity.load(north)


def test_an_answer_renews_the_certificate_and_an_older_one_is_ignored(folder, north, monkeypatch):
    answer(folder, north)
    first = bundles.answer_path(north).read_bytes()
    before = ClientIdentity.load(north)
    later = x509.now() + x509.datetime.timedelta(seconds=2)
    monkeypatch.setattr(x509, "now", lambda: later)
    provisioning.renew(folder, ["new.example.org"])
    bundles.request(north, "north")
    answer(folder, north, renew=True)
    renewed = ClientIdentity.load(north)
    assert (renewed.key, renewed.addresses) == (before.key, ("new.example.org:9092",))
    assert ServerIdentity.load(folder).authenticate_client(renewed.cert) == (0, "north")
    bundles.answer_path(north).write_bytes(first)
    assert ClientIdentity.load(north) == renewed


def test_an_answer_to_another_request_or_of_another_authority_is_refused(folder, north, tmp_path, monkeypatch):
    other = tmp_path / "other.json"
    bundles.request(other, "north")
    answer(folder, other)
    bundles.answer_path(north).write_bytes(bundles.answer_path(other).read_bytes())
    with pytest.raises(
        DataError, match=r"the key in `.*north\.json` does not match the certificate in `.*north\.answer"
    ):
        ClientIdentity.load(north)
    ClientIdentity.load(other)
    later = x509.now() + x509.datetime.timedelta(seconds=2)
    monkeypatch.setattr(x509, "now", lambda: later)
    provisioning.init(tmp_path / "forged", "ours")
    answer(tmp_path / "forged", other)
    with pytest.raises(
        DataError, match=r"north.*|other\.answer\.json` was not signed by the authority in `.*other\.json"
    ):
        ClientIdentity.load(other)


@pytest.mark.parametrize("content", ["", "{}", '{"quorate": "client"}', '{"quorate": "answer", "name": 3}'])
def test_a_damaged_answer_is_named(north, content):
    bundles.answer_path(north).write_text(content)
    with pytest.raises(DataError, match=r"north\.answer\.json` is not a valid answer"):
        ClientIdentity.load(north)


@pytest.mark.parametrize("content", [b"", b"x", b"-----BEGIN CERTIFICATE REQUEST-----\nAAAA\n"])
def test_a_damaged_request_registers_nobody(folder, content):
    with pytest.raises(QuorateError, match="the certificate signing request is damaged"):
        provisioning.invite(folder, "north", request=content)
    assert ServerIdentity.load(folder).registry.clients == ()


def test_a_request_is_written_over_no_other_file(folder, north, tmp_path):
    for name, path, problem in (
        ("south", north, "is the bundle of `north`\nhint: name another file with --out"),
        ("operator", folder / "operator.json", "is the bundle of `operator`"),
        ("south", tmp_path / "south.csr", "would hold both the key and the request\nhint: --out .*south.json"),
        ("../south", tmp_path / "south.json", "can't be named"),
    ):
        with pytest.raises(QuorateError, match=problem):
            bundles.request(path, name)
    north.unlink()
    with pytest.raises(QuorateError, match=r"north\.csr` already exists"):
        bundles.request(north, "north")
