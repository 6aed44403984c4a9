from __future__ import annotations

import pytest

from quorate.core.errors import DataError, RecipeError
from quorate.network.identity import client_registry, provisioning, x509
from quorate.network.identity.credentials import AccessDenied, ClientIdentity, ServerIdentity
from quorate.network.identity.shared_secrets import (
    NoPlace,
    create_secret,
    enrol_member,
    restore_member,
    withdraw_secret,
)


@pytest.fixture
def net(tmp_path):
    provisioning.init(tmp_path / "net", "test", ["127.0.0.1"])
    provisioning.invite(tmp_path / "net", "anna", tmp_path / "anna.json")
    create_secret(tmp_path / "net", "fleet", tmp_path / "fleet.json", 2, 3)
    return tmp_path / "net"


def read_certificate(net):
    return ClientIdentity.load(net.parent / "fleet.json", "secret").cert


def enrol(net, absent=(), host="gpu.example.org"):
    return enrol_member(net, read_certificate(net), x509.request().certificate, host, absent)


def authenticate(net, certificate):
    return ServerIdentity.load(net).authenticate_client(certificate)[0]


def test_members_get_names_of_their_own_and_the_secret_itself_is_no_member(net):
    members = [enrol(net), enrol(net, host="<\n>")]
    assert [(each.name, authenticate(net, each.certificate)) for each in members] == [("gpu-1", 1), ("worker-2", 2)]
    with pytest.raises(AccessDenied):
        authenticate(net, read_certificate(net))
    with pytest.raises(AccessDenied):
        enrol_member(net, members[0].certificate, x509.request().certificate, "", ())


def test_a_newcomer_gets_only_the_place_of_an_absent_member_of_its_secret(net):
    _, absent = enrol(net), enrol(net)
    with pytest.raises(NoPlace, match="all 2 places"):
        enrol(net, absent=[0])
    assert enrol(net, absent=[0, 2, 1])[:2] == (2, "gpu-3")
    with pytest.raises(AccessDenied):
        authenticate(net, absent.certificate)


def test_a_revoked_member_stays_out_and_frees_its_place(net):
    revoked, _ = enrol(net), enrol(net)
    provisioning.revoke(net, revoked.name)
    assert enrol(net, absent=[1]).number == 3
    with pytest.raises(AccessDenied, match="revoked"):
        authenticate(net, revoked.certificate)


@pytest.mark.parametrize("why", ["withdrawn", "expired"])
def test_after_the_end_of_a_secret_its_members_go_on_but_nobody_joins(net, why):
    member = enrol(net)
    if why == "withdrawn":
        assert (withdraw_secret(net, "anna"), withdraw_secret(net, "fleet")) == (False, True)
    else:
        registry = client_registry.read(net)
        expired = registry.secrets[0].model_copy(update={"expires": x509.now()})
        client_registry.write(net, registry.model_copy(update={"secrets": (expired,)}))
    with pytest.raises(AccessDenied, match=why):
        enrol(net)
    assert authenticate(net, member.certificate) == 1


def test_a_name_is_that_of_one_client_or_secret(net):
    with pytest.raises(RecipeError, match="`Anna`"):
        create_secret(net, "Anna", None, 2, 1)
    with pytest.raises(RecipeError, match="fleet"):
        provisioning.invite(net, "fleet", net.parent / "other.json")


def test_a_displaced_member_gets_one_place_again_and_each_place_counts_its_predecessors(net):
    displaced, *_ = (enrol(net, absent=[1]) for _ in range(3))
    assert restore_member(net, displaced.certificate, [1]) == displaced
    assert [each.predecessors for each in client_registry.read(net).clients] == [0, 2, 0]
    with pytest.raises(DataError, match="a place already"):
        restore_member(net, displaced.certificate, [2])


def test_the_newest_member_cannot_return_if_its_secret_has_expired_or_is_unknown(net, monkeypatch):
    first, _, newest = (enrol(net, absent=[1]) for _ in range(3))
    restore_member(net, first.certificate, [1])
    monkeypatch.setattr(client_registry, "has_expired", lambda _: True)
    with pytest.raises(AccessDenied, match="expired"):
        restore_member(net, newest.certificate, [1])
    client_registry.write(net, client_registry.read(net).model_copy(update={"secrets": ()}))
    with pytest.raises(AccessDenied, match="newer than this server's"):
        restore_member(net, newest.certificate, [1])
