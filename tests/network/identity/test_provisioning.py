from __future__ import annotations

import json
import stat
import threading

import pytest

from quorate.core.errors import QuorateError
from quorate.network.identity import client_registry, provisioning, x509
from quorate.network.identity.credentials import AccessDenied, ClientIdentity, ServerIdentity


@pytest.fixture
def folder(tmp_path):
    provisioning.init(tmp_path / "federation", "ours")
    return tmp_path / "federation"


def private(path):
    return stat.S_IMODE(path.stat().st_mode) & 0o077 == 0


def test_keys_and_bundles_are_readable_by_their_owner_only(folder):
    invitation = provisioning.invite(folder, "one")
    secret = [path for path in folder.rglob("*") if path.is_file() and b"PRIVATE KEY" in path.read_bytes()]
    assert {path.name for path in secret} == {
        *("ca.key", "control-ca.key", "server.key", "control.key", "operator.json", "one.json"),
    }
    assert all(private(path) for path in [*secret, folder])
    assert invitation.bundle in secret


def test_numbers_and_names_of_revoked_clients_are_not_assigned_again(folder):
    assert [provisioning.invite(folder, name).number for name in ("one", "two")] == [0, 1]
    assert provisioning.revoke(folder, "TWO") == 1
    assert provisioning.invite(folder, "three").number == 2
    for renew in (False, True):
        with pytest.raises(QuorateError, match="client `two` is revoked; its name and number can't be assigned again"):
            provisioning.invite(folder, "Two", renew=renew)
    assert [each.state for each in client_registry.read(folder).clients] == ["invited", "revoked", "invited"]


def test_a_name_is_assigned_once(folder):
    provisioning.invite(folder, "one")
    with pytest.raises(QuorateError, match="client `ONE` is already invited, as number 0\nhint: ONE --renew"):
        provisioning.invite(folder, "ONE")
    with pytest.raises(QuorateError, match="has no client `two`"):
        provisioning.invite(folder, "two", renew=True)


@pytest.mark.parametrize("name", ["../one", "a/b", "..", "/etc/cron.d/x", ""])
def test_a_name_leads_to_no_other_folder(folder, name):
    before = sorted(folder.parent.rglob("*"))
    with pytest.raises(QuorateError, match="can't be named"):
        provisioning.invite(folder, name)
    assert sorted(folder.parent.rglob("*")) == before


def test_no_file_is_overwritten(folder, tmp_path):
    taken = tmp_path / "taken.json"
    taken.write_text("mine")
    with pytest.raises(QuorateError, match=r"taken\.json` already exists\nhint: remove it, or name another file"):
        provisioning.invite(folder, "one", taken)
    assert taken.read_text() == "mine"
    assert client_registry.read(folder).clients == ()
    with pytest.raises(QuorateError, match="is not an empty folder"):
        provisioning.init(folder)


def test_a_client_is_not_registered_if_its_bundle_can_not_be_written(folder, tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(QuorateError, match=r"can't invite `one`: .*\nhint: name a file with --out"):
        provisioning.invite(folder, "one", tmp_path / "file" / "one.json")
    assert client_registry.read(folder).clients == ()
    assert provisioning.invite(folder, "one").number == 0


def test_concurrent_invitations_assign_different_numbers(folder):
    numbers: list[int] = []
    threads = [
        threading.Thread(target=lambda name=f"client-{name}": numbers.append(provisioning.invite(folder, name).number))
        for name in range(12)
    ]
    for each in threads:
        each.start()
    for each in threads:
        each.join()
    assert sorted(numbers) == list(range(12))
    assert len(client_registry.read(folder).clients) == 12


def test_renewal_changes_the_addresses_and_the_operator(folder):
    before = json.loads((folder / "operator.json").read_text())
    assert provisioning.renew(folder, ["new.example.org:443"]).addresses == ("new.example.org:443",)
    assert json.loads((folder / "operator.json").read_text())["certificate"] != before["certificate"]
    server = ServerIdentity.load(folder)
    with pytest.raises(QuorateError, match="does not belong to any operator"):
        server.authenticate_operator(before["certificate"].encode())
    invitation = provisioning.invite(folder, "one")
    assert ClientIdentity.load(invitation.bundle).addresses == ("new.example.org:443",)


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"name": "a b"}, "a federation can't be named 'a b'"),
        ({"hosts": ["a b"]}, "`a b` is not an address"),
        ({"hosts": ["https://a"]}, "is not an address"),
        ({"port": 5, "control_port": 5}, "different ports; got 5 for both"),
    ],
)
def test_a_federation_that_can_not_be_created_leaves_no_files(tmp_path, settings, problem):
    with pytest.raises(QuorateError, match=problem):
        provisioning.init(tmp_path / "federation", **settings)
    assert list(tmp_path.iterdir()) == []


def test_clients_with_keys_of_their_own_are_registered_or_replace_others(tmp_path):
    provisioning.init(tmp_path / "federation", "ours")
    first, second, third = (x509.request() for _ in range(3))
    issued = provisioning.enrol(
        tmp_path / "federation", {0: ("a-0", first.certificate), 1: ("a-1", second.certificate)}
    )
    identity = ServerIdentity.load(tmp_path / "federation")
    assert [identity.authenticate_client(pem) for pem in issued.values()] == [(0, "a-0"), (1, "a-1")]
    (replaced,) = provisioning.enrol(tmp_path / "federation", {1: ("b-1", third.certificate)}).values()
    assert identity.authenticate_client(replaced) == (1, "b-1")
    with pytest.raises(AccessDenied, match="or has been replaced"):
        identity.authenticate_client(issued[1])
    with pytest.raises(QuorateError, match="same name"):
        provisioning.enrol(tmp_path / "federation", {2: ("a-0", third.certificate)})
    assert len(identity.registry.clients) == 2
