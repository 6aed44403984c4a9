from __future__ import annotations

import json
import shutil

import pytest
from hypothesis import given
from hypothesis import strategies as st

from quorate.core.errors import DataError, QuorateError
from quorate.network.identity import client_registry, provisioning, x509
from quorate.network.identity.credentials import AccessDenied, ClientIdentity, ServerIdentity
from quorate.network.identity.x509 import KeyPair


@pytest.fixture(scope="module")
def federation(tmp_path_factory):
    """A federation of `one`, `two` and `three`."""
    folder = tmp_path_factory.mktemp("federation") / "federation"
    provisioning.init(folder, "ours", ["fl.example.org", "10.0.0.1:443"])
    for name in ("one", "two", "three"):
        provisioning.invite(folder, name)
    return folder


@pytest.fixture
def folder(federation, tmp_path):
    """A copy that can be changed."""
    shutil.copytree(federation, tmp_path / "federation")
    return tmp_path / "federation"


def bundle(folder, name="one"):
    return folder / "invitations" / f"{name}.json"


def client(folder, name="one"):
    return ClientIdentity.load(bundle(folder, name))


def authority(folder, name="ca"):
    return KeyPair((folder / f"{name}.key").read_bytes(), (folder / f"{name}.pem").read_bytes())


def test_a_server_authenticates_invited_clients(federation):
    server = ServerIdentity.load(federation)
    for number, name in enumerate(("one", "two", "three")):
        identity = client(federation, name)
        assert server.authenticate_client(identity.cert) == (number, name) == (identity.number, identity.name)
    assert (identity.federation, identity.addresses) == ("ours", ("fl.example.org:9092", "10.0.0.1:443"))
    assert identity.ca == server.ca


def test_a_running_server_follows_changes_of_the_registry(folder):
    server = ServerIdentity.load(folder)
    assert server.authenticate_client(client(folder, "two").cert) == (1, "two")
    provisioning.revoke(folder, "two")
    with pytest.raises(AccessDenied, match=r"client `two` \(1\) is revoked"):
        server.authenticate_client(client(folder, "two").cert)
    provisioning.invite(folder, "four")
    assert server.authenticate_client(client(folder, "four").cert) == (3, "four")


def test_a_replaced_certificate_is_rejected(folder):
    server, before = ServerIdentity.load(folder), client(folder, "two")
    provisioning.invite(folder, "two", renew=True)
    with pytest.raises(AccessDenied, match="does not belong to any client in federation `ours`, or has been replaced"):
        server.authenticate_client(before.cert)
    assert server.authenticate_client(client(folder, "two").cert) == (1, "two")


def test_a_signed_certificate_that_is_not_registered_is_rejected(federation):
    forged = x509.issue(authority(federation), "one", "client", 1)
    with pytest.raises(AccessDenied, match="does not belong to any client"):
        ServerIdentity.load(federation).authenticate_client(forged.certificate)


def test_an_expired_certificate_is_rejected_with_its_date(folder):
    provisioning.invite(folder, "late", days=-0.1)
    cert = json.loads(bundle(folder, "late").read_text())["certificate"].encode()
    with pytest.raises(AccessDenied, match=r"client `late` \(3\) expired on 20\d\d-.*\nhint: .*late --renew"):
        ServerIdentity.load(folder).authenticate_client(cert)
    with pytest.raises(DataError, match=r"expired on 20\d\d-"):
        client(folder, "late")


def test_operators_and_clients_are_not_accepted_for_each_other(federation):
    server = ServerIdentity.load(federation)
    operator = ClientIdentity.load(federation / "operator.json", "operator")
    assert server.authenticate_operator(operator.cert) == "operator"
    assert operator.addresses == ("fl.example.org:9093", "10.0.0.1:9093", "127.0.0.1:9093")
    with pytest.raises(AccessDenied, match="does not belong to any client"):
        server.authenticate_client(operator.cert)
    with pytest.raises(AccessDenied, match="does not belong to any operator"):
        server.authenticate_operator(client(federation).cert)
    assert operator.ca == server.control.ca != server.ca


@pytest.mark.integration
@given(pem=st.one_of(st.binary(max_size=100), st.text(max_size=100).map(str.encode)))
def test_an_invalid_certificate_is_rejected(pem, federation):
    with pytest.raises(AccessDenied):
        ServerIdentity.load(federation).authenticate_client(pem)


@pytest.mark.parametrize("name", ["server.key", "control.key"])
@pytest.mark.parametrize("mode", [0o640, 0o604, 0o644])
def test_a_server_with_keys_that_others_can_read_does_not_start(folder, name, mode):
    (folder / name).chmod(mode)
    with pytest.raises(DataError, match=f"holds a private key.*\nhint: chmod 600 {folder / name}"):
        ServerIdentity.load(folder)


def test_a_server_needs_no_key_of_an_authority(folder):
    for name in ("ca.key", "control-ca.key"):
        (folder / name).unlink()
    assert ServerIdentity.load(folder).federation == "ours"
    with pytest.raises(DataError, match=r"there is no file `.*ca\.key`"):
        provisioning.invite(folder, "four")


@pytest.mark.parametrize("name", ["server.key", "server.pem", "ca.pem", "control.key", "control.pem", "control-ca.pem"])
def test_a_missing_damaged_or_swapped_file_is_named(folder, name):
    path, other = folder / name, folder / name.replace("server", "ca").replace("control.", "control-ca.")
    content = path.read_bytes()
    for wrong in (content[: len(content) // 2], b"", b"\0" * 100, b"x" * (1 << 17)):
        path.write_bytes(wrong)
        with pytest.raises(DataError, match=name):
            ServerIdentity.load(folder)
    path.write_bytes((other if other != path else folder / "server.pem").read_bytes())
    with pytest.raises(DataError, match=r"does not match|was not signed by"):
        ServerIdentity.load(folder)
    path.unlink()
    with pytest.raises(DataError, match=f"there is no file `.*{name}`"):
        ServerIdentity.load(folder)


def test_the_error_for_an_expired_server_certificate_has_the_command_that_renews_it(folder):
    provisioning.renew(folder, days=-0.1)
    with pytest.raises(DataError, match=f"expired on .*\nhint: quorate federation renew {folder}"):
        ServerIdentity.load(folder)
    provisioning.renew(folder)
    assert ServerIdentity.load(folder).authenticate_client(client(folder).cert) == (0, "one")


@pytest.mark.integration
@given(data=st.data())
def test_a_truncated_or_changed_bundle_is_refused(data, federation, tmp_path_factory):
    content = bundle(federation).read_bytes()
    place = data.draw(st.integers(0, len(content) - 2))
    changed = content[:place] if data.draw(st.booleans()) else content[:place] + b"\0" + content[place + 1 :]
    path = tmp_path_factory.mktemp("bundle") / "one.json"
    path.touch(mode=0o600)
    path.write_bytes(changed)
    with pytest.raises(QuorateError):
        ClientIdentity.load(path)


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"number": -1}, "number"),
        ({"number": "0"}, "number"),
        ({"number": True}, "number"),
        ({"addresses": []}, "addresses"),
        ({"addresses": ["file:///etc/passwd"]}, "is not an address"),
        ({"name": "../../etc"}, "can't be named"),
        ({"federation": "a/b"}, "can't be named"),
        ({"quorate": "operator"}, "is the bundle of an operator, not of a client"),
        ({"surprise": 1}, "surprise"),
        ({"key": "nothing"}, "the key in .* is damaged"),
    ],
)
def test_a_bundle_with_an_invalid_field_is_refused(folder, change, problem):
    whole = json.loads(bundle(folder).read_text()) | change
    bundle(folder).write_text(json.dumps(whole))
    with pytest.raises(QuorateError, match=problem):
        client(folder)


def test_a_bundle_of_parts_of_two_is_refused(folder):
    one, two = (json.loads(bundle(folder, name).read_text()) for name in ("one", "two"))
    bundle(folder).write_text(json.dumps(one | {"key": two["key"]}))
    with pytest.raises(DataError, match="does not match"):
        client(folder)
    other = json.loads((folder / "operator.json").read_text())
    bundle(folder).write_text(json.dumps(one | {"authority": other["authority"]}))
    with pytest.raises(DataError, match="was not signed by the authority in"):
        client(folder)


def test_a_bundle_that_others_can_read_is_refused(folder):
    bundle(folder).chmod(0o644)
    with pytest.raises(DataError, match=f"hint: chmod 600 {bundle(folder)}"):
        client(folder)


def test_a_server_rejects_all_clients_while_its_registry_is_damaged(folder):
    server = ServerIdentity.load(folder)
    (folder / client_registry.FILE).write_text("{}")
    with pytest.raises(DataError, match="is damaged"):
        server.authenticate_client(client(folder).cert)
