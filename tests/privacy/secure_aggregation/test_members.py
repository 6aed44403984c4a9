"""New keys of clients that have lost theirs, and keys that a site's rules pin."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest

from quorate.core.keys import Signer
from quorate.network.identity.credentials import ClientIdentity
from quorate.privacy.secure_aggregation import Refused
from quorate.privacy.secure_aggregation.common.members import accept_card, make_card, require_member
from tests.engines.federation_lab import create_identities
from tests.privacy.secure_aggregation.protocols import participants


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    folder = tmp_path_factory.mktemp("identities")
    create_identities(folder, 3)
    return [ClientIdentity.load(folder / f"c{number}.json") for number in range(3)]


@pytest.fixture
def clients(certificates):
    """Three clients, the first of which knows the others."""
    found = [replace(each, certificate=certificates[each.number]) for each in participants(3)]
    for each in found[1:]:
        require_member(found[0], each.number, each.signer.public)
    return found


def test_a_new_key_is_accepted_if_the_clients_certificate_signs_it(clients):
    again = replace(clients[2], signer=Signer(os.urandom(32)))
    with pytest.raises(Refused, match="which its certificate has not signed"):
        require_member(clients[0], 2, again.signer.public)
    accept_card(make_card(again), clients[0])
    require_member(clients[0], 2, again.signer.public)
    require_member(clients[0], 2, clients[2].signer.public)  # of what it has uploaded before


def test_one_certificate_cannot_pose_as_two_clients(clients, certificates):
    accept_card(make_card(clients[1]), clients[0])
    posing = replace(clients[2], certificate=certificates[1], signer=Signer(os.urandom(32)))
    with pytest.raises(Refused, match="presents `c1` as client 2, which contradicts the names and numbers"):
        accept_card(make_card(posing), clients[0])


def test_altered_and_foreign_cards_are_refused(clients, tmp_path):
    card = make_card(replace(clients[2], signer=Signer(os.urandom(32))))
    create_identities(tmp_path, 1)
    foreign = replace(clients[2], certificate=ClientIdentity.load(tmp_path / "c0.json"))
    for each, why in (
        (card.replace(b'"number": 2', b'"number": 1'), "its signature is not valid"),
        (make_card(foreign), "its certificate was not issued by this federation"),
        (b"[" * 4096, "damaged"),
    ):
        with pytest.raises(Refused, match=why):
            accept_card(each, clients[0])


def test_an_unpinned_key_is_refused_although_recipe_or_certificate_vouch_for_it(clients):
    own = replace(clients[0], pinned=frozenset([clients[1].signer.public]))
    accept_card(make_card(clients[2]), own)
    for members in (None, [each.signer.public for each in clients]):
        own = replace(own, members=members)
        require_member(own, 0, own.signer.public)
        require_member(own, 1, clients[1].signer.public)
        with pytest.raises(Refused, match="rule `members` does not list"):
            require_member(own, 2, clients[2].signer.public)


@pytest.mark.parametrize(("number", "owner"), [(2, 1), (2, 0), (0, 2)])
def test_a_pinned_key_stands_for_one_site(clients, number, owner):
    keys = [each.signer.public for each in clients]
    members = keys.copy()
    members[number] = keys[owner]
    own = replace(clients[0], pinned=frozenset(keys), members=members)
    require_member(own, 1, keys[1])
    with pytest.raises(Refused, match=r"^`members`: "):
        require_member(own, number, keys[owner])
