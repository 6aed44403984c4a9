from __future__ import annotations

import time
from contextlib import closing

import pytest

from quorate.core.release_rules import ReleaseRules
from quorate.core.settings import FederationSettings
from quorate.engines.grpc.places import Places
from quorate.engines.grpc.server_storage import ServerStore
from quorate.engines.grpc.sessions import ClientSessions, PendingRequest, SessionRules
from quorate.network.identity.client_registry import registration

RULES = SessionRules(
    "", ReleaseRules(), lambda kind: {}, FederationSettings(max_protocol_violations=2), lambda text: None
)


@pytest.fixture
def store(tmp_path):
    with closing(ServerStore(tmp_path)) as store:
        yield store


def places_of(store, violations=None):
    sessions = ClientSessions(4, RULES, store.reply_path)
    return sessions, Places(sessions, store, violations or {})


def test_vacant_slots_are_ordered_by_contribution_then_disconnection_time(store):
    sessions, places = places_of(store)
    for session, seconds, last in zip(sessions.clients, (50, 70, 60, 5), ("a", "b", None, None), strict=True):
        session.disconnected_at, session.last_accepted = time.monotonic() - seconds, last
    assert places.vacant(10) == [2, 1, 0]
    assert places.vacant(55) == [2, 1]


@pytest.mark.parametrize("state", [{"stream": object()}, {"request": PendingRequest("0" * 32, 0, "train", 0.0, None)}])
def test_a_client_that_is_connected_or_has_a_request_keeps_its_place(store, state):
    sessions, places = places_of(store)
    vars(sessions.clients[0]).update(state)
    assert places.vacant(0) == [1, 2, 3]


def test_a_newcomer_begins_without_the_state_of_its_predecessor(store):
    store.exclude(0, "forged")
    sessions, places = places_of(store, {"1": 2})
    assert [sessions.is_excluded(each) for each in sessions.clients] == [True, True, False, False]
    for number in (0, 1):
        places.hand_over(registration(number, 1))
    assert not any(map(sessions.is_excluded, sessions.clients))
    assert store.excluded_clients() == {}
    assert places.exclusions() == {0: "forged", 1: "it has sent invalid messages"}
    _, again = places_of(store, {str(key): count for key, count in places.violations().items()})
    assert again.exclusions() == places.exclusions()
