from __future__ import annotations

import json
from collections import defaultdict

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorate.core.errors import DataError, RunError
from quorate.network.identity import client_registry, provisioning, x509
from quorate.network.identity.credentials import AccessDenied, ServerIdentity
from quorate.volunteers import enrolment, register
from quorate.volunteers.enrolment import MAX_NAME, Enroller, TooMany
from quorate.volunteers.messages import Enrolment

KEYS = [x509.request() for _ in range(2)]


class FakePlaces:
    """The places of a run: `away` are the numbers that nobody has used for a while."""

    def __init__(self):
        self.away, self.given, self.contributed, self.excluded = [], [], defaultdict(float), {}

    def vacant(self):
        return self.away

    def hand_over(self, registrations):
        self.given += registrations

    def samples(self):
        return dict(self.contributed)

    def exclusions(self):
        return self.excluded


def asks(name="", connections=2, keys=KEYS, certificates=()):
    requests = [key.certificate.decode() for key in keys[:connections]]
    return Enrolment(name=name, requests=requests, certificates=[each.certificate for each in certificates])


@pytest.fixture
def folder(tmp_path):
    provisioning.init(tmp_path / "federation", "ours")
    return tmp_path / "federation"


@pytest.fixture
def places():
    return FakePlaces()


def test_each_connection_gets_the_next_number_while_there_are_any(folder, places):
    enroller = Enroller(folder, 3, places)
    first, second = (enroller.enrol("192.0.2.1", asks("Zoë")) for _ in range(2))
    assert [each.number for each in first.certificates + second.certificates] == [0, 1, 2] == places.given
    assert (first.name, second.name) == ("Zoë", "Zoë 2")
    identity = ServerIdentity.load(folder)
    numbers = [identity.authenticate_client(each.certificate.encode())[0] for each in first.certificates]
    assert numbers == [0, 1]
    with pytest.raises(TooMany, match="all 3 connections of this run are taken"):
        enroller.enrol("192.0.2.1", asks())
    assert register.read(folder) == enroller.register.volunteers
    assert [enroller.register.participant(number) for number in range(4)] == [0, 0, 2, None]


def test_a_newcomer_gets_the_places_of_volunteers_who_are_away(folder, places):
    enroller = Enroller(folder, 3, places)
    old = enroller.enrol("192.0.2.1", asks("old"))
    enroller.enrol("192.0.2.1", asks("new", 1))
    places.away, places.contributed[0] = [1, 0], 5.0
    last = enroller.enrol("192.0.2.1", asks("last", 1))
    found = [(each.name, each.numbers) for each in enroller.register.volunteers]
    assert found == [("old", (0,)), ("new", (2,)), ("last", (1,))]
    identity = ServerIdentity.load(folder)
    assert identity.authenticate_client(last.certificates[0].certificate.encode())[0] == 1
    with pytest.raises(AccessDenied):
        identity.authenticate_client(old.certificates[1].certificate.encode())
    assert not enroller.look_up_certificate(x509.fingerprint(old.certificates[1].certificate.encode())).valid


@pytest.mark.integration
def test_credits_persist_when_a_volunteer_leaves_and_returns(folder, places):
    """Forty volunteers share two places; each contributes, and leaves."""
    keys, certificates = {}, {}
    for visit, name in enumerate([*(f"v{each}" for each in range(40)), "v3", "v5", "v3"]):
        enroller = Enroller(folder, 2, places)  # as after a restart of the server
        places.away = [0, 1]
        keys.setdefault(name, [x509.request()])
        enrolled = enroller.enrol(f"192.0.2.{visit}", asks(name, 1, keys[name], certificates.get(name, ())))
        certificates[name] = enrolled.certificates
        assert enrolled.name == name
        places.contributed[places.given[-1]] += 10.0
    assert len(set(places.given)) == len(places.given)
    credits = {each.name: each.samples(places.contributed) for each in enroller.register.volunteers}
    assert credits == {f"v{each}": {3: 30.0, 5: 20.0}.get(each, 10.0) for each in range(40)}
    assert enrolled.samples == 20.0
    assert enroller.look_up_certificate(x509.fingerprint(enrolled.certificates[0].certificate.encode())).samples == 30.0


def test_a_volunteer_who_has_lost_one_of_two_places_gets_another_one(folder, places):
    enroller = Enroller(folder, 3, places)
    own = enroller.enrol("192.0.2.1", asks("own")).certificates
    places.away, places.contributed[1] = [1], 5.0
    assert [each.number for each in enroller.enrol("192.0.2.2", asks("other")).certificates] == [1, 2]
    places.away = [0, 2]
    again = enroller.enrol("192.0.2.1", asks("own", 1, KEYS[1:], own))
    assert [each.number for each in again.certificates] == [2]
    assert [(each.name, each.numbers) for each in enroller.register.volunteers] == [("other", (1,)), ("own", (0, 2))]
    lost_in_transit = enroller.enrol("192.0.2.1", asks("own", 1, KEYS[1:], own))
    assert [each.number for each in lost_in_transit.certificates] == [2]


def test_nobody_returns_as_another_volunteer_without_its_key(folder, places):
    enroller = Enroller(folder, 4, places)
    victim = enroller.enrol("192.0.2.1", asks("victim", 1))
    thief = enroller.enrol("192.0.2.2", asks("victim", 1, [x509.request()], victim.certificates))
    assert thief.name == "victim 2"


@pytest.mark.parametrize("by_organiser", [True, False])
def test_an_excluded_volunteer_stays_excluded_when_others_have_its_place(folder, places, by_organiser):
    enroller = Enroller(folder, 1, places)
    forger = enroller.enrol("192.0.2.1", asks("forger", 1))
    if by_organiser:
        provisioning.revoke(folder, "forger-0")
    else:
        places.excluded[0] = "forged"
    places.away = [0]
    assert enroller.enrol("192.0.2.1", asks("honest", 1, [x509.request()])).certificates[0].number == 0
    for each in (enroller, Enroller(folder, 1, places)):
        with pytest.raises(RunError, match=f"is excluded: {'by the organiser' if by_organiser else 'forged'}"):
            each.enrol("192.0.2.1", asks("forger", 1, certificates=forger.certificates))
        fingerprint = x509.fingerprint(forger.certificates[0].certificate.encode())
        with pytest.raises(RunError, match="is excluded"):
            each.look_up_certificate(fingerprint)
        assert each.register.excluded_certificates(places.excluded) == [fingerprint]


def test_volunteer_without_contributions_is_removed_when_replaced(folder, places):
    enroller = Enroller(folder, 1, places)
    places.away = [0]
    for name in ("a", "b", "a"):
        assert enroller.enrol("192.0.2.1", asks(name, 1)).name == name
    assert [each.name for each in enroller.register.volunteers] == ["a"]


def test_the_volunteers_of_earlier_versions_keep_their_places_and_credits(folder, places):
    enroller = Enroller(folder, 3, places)
    certificates = [enroller.enrol("192.0.2.1", asks(name, 1)).certificates for name in ("a", "b")]
    stored = json.loads((folder / register.FILE).read_text())
    for each in stored["volunteers"]:
        del each["registrations"], each["revoked"]
    (folder / register.FILE).write_text(json.dumps(stored))
    registry = json.loads((folder / client_registry.FILE).read_text())
    for each in registry["clients"]:
        assert each.pop("predecessors") == 0
    (folder / client_registry.FILE).write_text(json.dumps(registry))
    places.contributed[0] = places.contributed[1] = 7.0
    again = Enroller(folder, 2, places)
    places.away = [0]
    again.enrol("192.0.2.1", asks("c", 1, [x509.request()]))
    assert [each.samples(places.contributed) for each in again.register.volunteers] == [7.0, 7.0, 0.0]
    places.away = [1]
    assert again.enrol("192.0.2.1", asks("", 1, certificates=certificates[0])).name == "a"


def test_the_places_of_clients_that_the_organiser_has_invited_are_not_given_away(folder, places):
    provisioning.invite(folder, "own")
    enroller = Enroller(folder, 1, places)
    places.away, places.contributed[0] = [0], 1.0
    with pytest.raises(TooMany):
        enroller.enrol("192.0.2.1", asks())


def test_an_address_can_not_take_all_places(folder, places):
    enroller = Enroller(folder, 9, places, per_hour=2)
    for _ in range(2):
        enroller.enrol("192.0.2.1", asks(connections=1))
    with pytest.raises(TooMany, match="2 volunteers within an hour"):
        enroller.enrol("192.0.2.1", asks(connections=1))
    assert enroller.enrol("192.0.2.2", asks(connections=1)).name == "volunteer 2"


def test_an_invalid_request_takes_no_place(folder, places):
    enroller = Enroller(folder, 2, places)
    with pytest.raises(DataError, match="signing request is damaged"):
        enroller.enrol("192.0.2.1", Enrolment(requests=[KEYS[0].certificate.decode(), "nothing"]))
    assert places.given == []
    assert [each.number for each in enroller.enrol("192.0.2.1", asks()).certificates] == [0, 1]


@pytest.mark.integration
@given(name=st.text(max_size=100))
@settings(max_examples=100)
def test_names_are_short_printable_text(name):
    shown = enrolment._sanitize_name(name)
    assert len(shown) <= MAX_NAME
    assert shown.isprintable()
    assert shown == enrolment._sanitize_name(shown)
